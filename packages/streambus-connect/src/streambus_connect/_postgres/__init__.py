"""The PostgreSQL source. Start reading at `source`."""
