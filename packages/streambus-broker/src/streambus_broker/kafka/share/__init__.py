"""Kafka's share groups (KIP-932), translated to the broker's queues."""
