"""Partitions that move while a broker has old metadata, under virtual time."""
