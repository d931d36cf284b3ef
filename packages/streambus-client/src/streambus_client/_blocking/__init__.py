"""The blocking I/O layer: sockets in the caller's thread, background threads for ``submit``."""
