"""The manifest, which records the tables and WAL segments that make up the tree."""
