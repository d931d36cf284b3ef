"""Convert Kafka configuration: the outcome for each key, and the StreamBus settings that result.

Start with `rules` (the possible outcomes), then one of the tables (``topic_keys`` is the shortest).
Then read `conversion` (applies a table to a file's entries, without I/O) and `requirements` (checks
the result as a whole). `sources` chooses the reader for a file, and `report` formats the results.
"""
