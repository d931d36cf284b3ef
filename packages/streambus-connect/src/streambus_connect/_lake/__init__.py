"""The storage and the Arrow columns of the `files` and `delta` sinks."""
