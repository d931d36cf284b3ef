"""Convert Kafka configuration: the outcome for each key, and the StreamBus settings that result.

Start with `rules` (the possible outcomes), then one of the tables (``topic_keys`` is the shortest).
Then read `conversion` (entries and a table in, findings out, without I/O). `properties` reads
files, `report` writes.
"""
