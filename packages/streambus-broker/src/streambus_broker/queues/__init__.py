"""Queues (share groups) on the partitions that this broker leads; see docs/design/queues.md.

`state` decides, and keeps its records in `pages`; both are pure. `partition` connects one state to
its log (`batches`), its coordinator (`state_writer`, `state_store`) and its dead letter topic
(`dead_letters`). `service` serves the requests of native and Kafka clients.
"""
