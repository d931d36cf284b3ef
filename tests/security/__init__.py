"""Attacks on a secured broker, and the seeded bugs of docs/testing/security-failures.md."""
