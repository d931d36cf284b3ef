"""Admin operations, without I/O: topics, groups, users, links, backup and the cluster."""
