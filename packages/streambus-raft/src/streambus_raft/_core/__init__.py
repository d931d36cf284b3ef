"""The Raft algorithm, without I/O: elections, replication, reads, membership and snapshots."""
