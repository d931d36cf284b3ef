"""How latency and memory of a broker grow: with partitions, connections, data and time."""
