"""The running tree: write path, recovery, flush, compaction worker and shared state."""
