"""Verify that a copy matches its source.

Start here: ``streambus_migrate.comparison`` compares two streams of batches without I/O,
``verifier`` reads them from both clusters.
"""
