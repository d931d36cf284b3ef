"""Consumer group logic, without I/O: heartbeats, commits, workers and dead letters."""
