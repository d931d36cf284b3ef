"""Scrubbing: finds corrupt data by reading everything, and repairs it from other replicas."""
