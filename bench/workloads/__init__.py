"""Production-shaped load on StreamBus and Apache Kafka."""
