"""The decisions of the queue consumers, without I/O. Start with ``core``."""
