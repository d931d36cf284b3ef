"""Converts Kafka Connect's connectors to a file for ``streambus connect``. Start with `draft`."""
