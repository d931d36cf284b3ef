"""Offline recovery after a lost majority."""
