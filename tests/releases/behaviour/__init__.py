"""Runs a release's own tests against today's packages."""
