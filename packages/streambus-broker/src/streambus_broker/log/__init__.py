"""Partition logs: pure cores (state, tail, waits, retention) and one shell over the data tree.

Start with `partition` (a log's state), `keys` (its layout in the tree), then `store`.
"""
