"""The jobs of tiered storage: upload, retention, and deletion of objects."""
