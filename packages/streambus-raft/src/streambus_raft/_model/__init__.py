"""Entries, messages, membership and the storage interface, with their encodings."""
