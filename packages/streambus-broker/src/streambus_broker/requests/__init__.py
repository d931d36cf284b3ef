"""The requests of clients, operators and other brokers, and their handlers."""
