"""Handlers for Kafka's admin APIs: topics, configs, ACLs, users, replicas and transactions."""
