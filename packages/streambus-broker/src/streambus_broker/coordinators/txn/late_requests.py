"""Detects requests that a Kafka producer may have abandoned together with their connection. Pure.

Without transactions v2, all transactions of a producer have the same id and epoch. A request that
the network delays past its retry therefore looks like a request of the next transaction
(KAFKA-17754, torn transactions). Only its connection distinguishes it.

Rules:
    1. A request is in order if it arrives on the connection of the producer's previous request, or
       on a connection that was opened after that request.
    2. Any other request is refused with a retriable error, and its connection then counts as newly
       opened. A producer that still uses the connection retries and succeeds. An abandoned request
       is never retried.
    3. Nothing is stored. A coordinator that takes over assumes that each producer's previous
       request came just before, on an unknown connection.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

_KEEP_S = 3600.0
"""How long an idle producer is remembered. Forgetting it costs the producer one retry."""
_clock = itertools.count(1)
"""A logical clock: the event loop's clock gives consecutive events the same time."""


class Origin:
    """Identifies a connection.

    Attributes:
        opened: The logical time at which the connection was opened or renewed.
    """

    __slots__ = ("opened",)

    def __init__(self) -> None:
        self.opened = next(_clock)

    def renew(self) -> None:
        """Count the connection as newly opened."""
        self.opened = next(_clock)


class _Request(NamedTuple):
    origin: Origin
    accepted: int  # logical time
    expires_s: float


class RequestOrder:
    """The last request that one coordinator has accepted from each producer.

    Args:
        has_predecessor: Whether an earlier coordinator may have served the same producers.
    """

    def __init__(self, *, has_predecessor: bool) -> None:
        self._last: dict[int, _Request] = {}
        self._unknown_until = next(_clock) if has_predecessor else 0

    def may_be_late(self, producer_id: int, origin: Origin) -> bool:
        """Whether a request may have been sent before the producer's last accepted request."""
        last = self._last.get(producer_id)
        if last is None:
            return origin.opened < self._unknown_until
        return origin is not last.origin and origin.opened < last.accepted

    def accept(self, producer_id: int, origin: Origin, now_s: float) -> None:
        """Record a request, which supersedes the producer's other connections."""
        self._last[producer_id] = _Request(origin, next(_clock), now_s + _KEEP_S)

    def expire(self, now_s: float) -> None:
        """Forget idle producers."""
        for producer_id, last in list(self._last.items()):
            if last.expires_s <= now_s:
                self._unknown_until = max(self._unknown_until, last.accepted)
                del self._last[producer_id]
