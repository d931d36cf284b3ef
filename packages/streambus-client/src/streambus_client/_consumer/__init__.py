"""Consumer logic, without I/O: fetching, buffering, partition claims and progress."""
