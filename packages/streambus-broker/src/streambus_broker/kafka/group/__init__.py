"""Kafka's group APIs: the classic protocol, the consumer protocol (KIP-848) and offsets."""
