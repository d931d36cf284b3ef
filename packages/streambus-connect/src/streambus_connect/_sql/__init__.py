"""The `sql` sink, which writes records into PostgreSQL tables. Start with `sink`."""
