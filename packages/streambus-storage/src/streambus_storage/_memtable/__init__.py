"""Memtables: recent writes and range tombstones, held in memory until they are flushed."""
