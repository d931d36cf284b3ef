"""Liveness: this broker's registration and lease, and how the controller watches the others."""
