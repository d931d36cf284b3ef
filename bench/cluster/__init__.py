"""Benchmarks of a cluster of three brokers on one machine."""
