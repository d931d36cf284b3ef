"""Folders and buckets of immutable objects, for backups and tiered storage."""
