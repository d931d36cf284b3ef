"""The public classes: the tree, views, snapshots, transactions, TTL and asyncio support."""
