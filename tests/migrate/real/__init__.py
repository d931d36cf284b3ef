"""Migrations from a real Apache Kafka: ``hatch run kafka:test``."""
