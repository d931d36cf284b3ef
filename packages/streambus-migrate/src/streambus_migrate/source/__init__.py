"""A client for the Kafka cluster that is migrated.

Start here: ``cluster`` finds leaders and asks them, ``connection`` carries requests, ``committed``
tells which records of a fetch count. Batches are handed on as bytes; nobody here opens a record.
"""
