"""The write-ahead log (WAL): format, writer, group commit, replay and salvage."""
