"""The names and client settings that all routes share."""

from urllib.request import ProxyHandler, build_opener

TOPIC, OUTPUT, GROUP = "t", "output", "g"
BACKOFF = {"retry_backoff_ms": 10, "retry_backoff_ms_max": 50}
KAFKA_BACKOFF = {"retry.backoff.ms": 10, "reconnect.backoff.ms": 10, "reconnect.backoff.max.ms": 50}
UNBATCHED = {"batch_bytes_max": 1}  # otherwise a transaction sends its records only at its commit
open_url = build_opener(ProxyHandler({})).open
