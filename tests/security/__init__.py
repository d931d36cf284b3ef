"""Attacks on a secured broker, and the seeded bugs of docs/internals/security-failures.md."""
