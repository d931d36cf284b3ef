"""Logs, metrics, health and traces. They are imported lazily to keep broker startup fast."""
