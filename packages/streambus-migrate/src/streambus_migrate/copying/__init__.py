"""Copy the records of topics, and follow them.

Start here: ``copier`` has the loops, ``partition`` decides each partition's next step.
"""
