"""Attacks on a secured broker, and the seeded bugs of tests/catalogs/security.md."""
