"""Sorted table files (SSTables): format, reader, writer, Bloom filters and block cache."""
