"""Copy topics from Kafka, and keep copying new records as they arrive.

Start here: ``copier`` has the loops, ``partition`` decides each partition's next step.
"""
