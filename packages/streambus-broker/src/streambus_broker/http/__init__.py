"""The HTTP port: health, metrics, the console and the schema registry."""
