"""Producer logic, without I/O: partitioning, batching, idempotence and transactions."""
