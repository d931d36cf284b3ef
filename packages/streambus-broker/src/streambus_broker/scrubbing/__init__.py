"""Damage on disks: found by reading everything, repaired from other brokers."""
