"""Detects requests that a client may have abandoned together with their connection.

Many requests of groups and transactions carry no number, so a request that arrives after its
retry looks new (KAFKA-17754, torn transactions). Only its connection distinguishes it.

Rules:
    1. A request is in order if it arrives on the connection of its sender's previous request, or
       on a connection that was opened after that request.
    2. Any other connection is in doubt for a short period, in which an abandoned one delivers all
       its bytes. A live client retries and succeeds. An abandoned request is never retried.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

DRAIN_S = 0.2
CLOSE_WAIT_S = 1.5
"""How long a possibly abandoned connection gets to close; TCP retransmits after a second."""
_KEEP_S = 3600.0
"""How long an idle sender is remembered. Forgetting a producer costs it one retry."""
next_number = itertools.count(1).__next__
"""The logical clock that numbers connections and accepted requests."""


class _Request(NamedTuple):
    connection: int | None
    number: int  # other connections with a lower number are superseded
    doubted_s: dict[int, float]  # when each superseded connection was first used again


class RequestOrder:
    """The last request accepted from each sender. Connections are given by `Connection.number`.

    Args:
        now_s: Reads a monotonic clock.
        unknown_until: An unknown sender's previous request may have had this number, or that of a
            forgotten request. With None, unknown senders are in order.
        may_alternate: Whether a sender may use several live connections, as a pool does. Then only
            a newer connection supersedes the others, so that each of them is doubted once.
    """

    def __init__(
        self,
        now_s: Callable[[], float],
        unknown_until: int | None = None,
        *,
        may_alternate: bool = False,
    ) -> None:
        self._now_s, self._unknown_until, self._may_alternate = now_s, unknown_until, may_alternate
        self._last: OrderedDict[int, tuple[_Request, float]] = OrderedDict()  # with its last use

    def __contains__(self, sender: Hashable) -> bool:
        """Whether a request of this sender is recorded."""
        return hash(sender) in self._last

    def doubt_s(self, sender: Hashable, connection: int, period_s: float = DRAIN_S) -> float:
        """Return how much of ``period_s`` a request is still in doubt; 0 accepts it."""
        now_s, key, left_s = self._now_s(), hash(sender), 0.0  # names can be long
        known = self._last.pop(key, None)
        last = known[0] if known else _Request(None, self._unknown_until or 0, {})
        if connection != last.connection and connection < last.number:
            doubted_s = now_s - last.doubted_s.setdefault(connection, now_s)
            left_s = max(0.0, round(period_s - doubted_s, 3))  # to the precision of timers
        if self._may_alternate:
            last = _Request(connection, connection, {}) if connection > last.number else last
        elif not left_s:
            last = _Request(connection, next_number(), {})
        self._last[key] = last, now_s
        self._forget_idle(now_s)
        return left_s

    def check(self, sender: Hashable, connection: int, period_s: float = DRAIN_S) -> None:
        """Accept a request, or raise a `RefusedError` that clients retry if it is in doubt."""
        if self.doubt_s(sender, connection, period_s):
            detail = "the client has used another connection meanwhile; try again"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)

    def _forget_idle(self, now_s: float) -> None:
        for _ in range(2):  # faster than senders are added, and never a long pause
            last, used_s = next(iter(self._last.values()))
            if used_s < now_s - _KEEP_S:
                self._last.popitem(last=False)
                if self._unknown_until is not None:
                    self._unknown_until = max(self._unknown_until, last.number)
