"""Prometheus metrics, one module per subsystem; `broker` collects and serves them."""
