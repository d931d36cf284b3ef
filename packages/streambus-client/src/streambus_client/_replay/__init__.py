"""Replay of dead letters: the scan, its transactions, and the result."""
