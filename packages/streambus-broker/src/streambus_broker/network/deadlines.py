"""One timer for the timeouts of many requests, nearly all of which complete in time."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import asyncio

_SCAN_INTERVAL_S = 0.02
"""The minimum interval between scans for expired requests; a timeout is at most this late."""


class Expiring(Protocol):
    """A request with a timeout."""

    def expire(self) -> None:
        """Complete the request, because its time is up."""


class Deadlines:
    """Tracks the deadlines of waiting requests with one shared timer.

    A timer per request would cost more than appending the request's records.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._due_s: dict[Expiring, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf

    def add(self, request: Expiring, timeout_s: float) -> None:
        """Expire a request after ``timeout_s``, unless it is removed first."""
        due_s = self._due_s[request] = self._loop.time() + timeout_s
        if due_s + _SCAN_INTERVAL_S < self._timer_s:
            self._wake_at(due_s)

    def remove(self, request: Expiring) -> None:
        """Forget a request; do nothing if it has expired."""
        self._due_s.pop(request, None)

    def _wake_at(self, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = self._loop.call_at(due_s, self._expire), due_s

    def _expire(self) -> None:
        now_s = max(self._loop.time(), self._timer_s)  # timers are rounded
        self._timer, self._timer_s = None, math.inf
        try:
            for request in [each for each, due_s in self._due_s.items() if due_s <= now_s]:
                if self._due_s.pop(request, None) is not None:
                    request.expire()
        finally:
            if self._due_s:
                self._wake_at(max(min(self._due_s.values()), now_s + _SCAN_INTERVAL_S))
