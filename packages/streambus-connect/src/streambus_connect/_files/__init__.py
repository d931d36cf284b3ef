"""The `files` sink: Parquet, JSON Lines or text in a folder or an object store."""
