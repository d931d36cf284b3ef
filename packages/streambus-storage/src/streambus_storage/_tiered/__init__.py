"""Tiered compaction, for trees that hold many logs; see docs/design/storage.md."""
