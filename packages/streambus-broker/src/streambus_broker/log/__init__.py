"""Partition logs: their in-memory state, cache, delayed fetches, retention and storage.

The logic is free of I/O, apart from a thin layer over the LSM tree that stores the records.

Start with `partition` (a log's state), `keys` (its layout in the tree), then `store`.
"""
