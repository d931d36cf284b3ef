"""Programs written for Apache Kafka, on brokers in processes: ``hatch run kafka:test``."""
