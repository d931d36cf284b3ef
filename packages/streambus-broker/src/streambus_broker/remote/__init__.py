"""Remote logs in an object store: their formats, and the reader that serves them."""
