"""A client for the source Kafka cluster.

Start here: ``cluster`` routes requests to leaders, ``connection`` sends them, and ``committed``
filters a fetch for committed records. Batches are passed on as bytes, without decoding.
"""
