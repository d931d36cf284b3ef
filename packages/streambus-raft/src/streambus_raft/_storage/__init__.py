"""Log and snapshot storage, in files or in memory."""
