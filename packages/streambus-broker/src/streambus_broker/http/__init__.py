"""The HTTP port: health, metrics, the console, the schema registry and the API for records."""
