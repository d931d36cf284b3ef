"""Programs for stream processing frameworks; each takes the bootstrap address."""
