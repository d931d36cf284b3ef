"""Compaction picking, flush and compaction jobs, and write stalls."""
