"""Several broker processes as one service: ``streambus serve --processes N``.

The `supervisor` starts ordinary brokers and talks to each one's `agent` over a `channel`. Process 0
uses the data directory as a single broker does. The others join its cluster, with derived
`settings` and folders of their own (`layout`). When their number changes, process 0 moves replicas
between them (`resizing`, `spreading`).
"""
