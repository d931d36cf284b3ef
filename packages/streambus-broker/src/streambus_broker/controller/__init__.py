"""The metadata of the cluster as a state machine. Pure: no I/O, clock, thread or randomness."""
