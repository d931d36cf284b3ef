"""Maintenance operations: checkpoint, bulk load, verify, scrub, repair, destroy, statistics."""
