"""The listener for Kafka's clients: their requests become native ones, and the answers Kafka's.

Start with `connection`: it reads frames and keeps the order of answers. `table` says which APIs are
served in which versions. Each other module translates a family of them. Access rules and handlers
are shared with native clients. Loaded only where ``kafka_listen`` is set.
"""
