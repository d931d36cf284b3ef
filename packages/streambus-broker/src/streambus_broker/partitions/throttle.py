"""The replication throttle for out-of-sync replicas: a token bucket. Pure.

Only replicas outside the in-sync set are throttled. Acknowledgements wait for in-sync replicas, so
throttling those would slow the producers. Neither does the limit apply to a partition below its
minimum of in-sync replicas, which refuses writes until the copy is done.
"""

from __future__ import annotations

UNLIMITED = -1


class Throttle:
    """A token bucket that limits bytes per second, and allows a burst of one second's worth.

    Attributes:
        bytes_per_s: The limit; UNLIMITED for none.
    """

    __slots__ = ("_tokens", "_updated_s", "bytes_per_s")

    def __init__(self, bytes_per_s: int = UNLIMITED) -> None:
        self.bytes_per_s = bytes_per_s
        self._tokens = float(max(0, bytes_per_s))
        self._updated_s: float | None = None

    def set_limit(self, bytes_per_s: int) -> None:
        """Change the limit."""
        self.bytes_per_s = bytes_per_s
        self._tokens = min(self._tokens, float(max(0, bytes_per_s)))

    def available_bytes(self, now_s: float) -> int | None:
        """How many bytes may be sent now; None if there is no limit."""
        if self.bytes_per_s == UNLIMITED:
            return None
        if self._updated_s is not None:
            self._tokens += (now_s - self._updated_s) * self.bytes_per_s
            self._tokens = min(self._tokens, float(self.bytes_per_s))
        self._updated_s = now_s
        return max(0, int(self._tokens))

    def consume(self, size_bytes: int) -> None:
        """Consume tokens. One batch may overdraw the bucket, which delays later batches."""
        if self.bytes_per_s != UNLIMITED:
            self._tokens -= size_bytes
