"""Serves heartbeats in batches while their rate is high.

Heartbeats arrive one at a time, so each wakes the event loop and runs with cold CPU caches.
Batching keeps the caches warm. Network cards call this technique interrupt coalescing.

Rules:

- Only non-urgent requests are delayed, and only if more than `COALESCE_THRESHOLD` of them arrived
  during the previous server tick.
- A request waits for `DELAY_S` at most, as bytes that are not decoded yet. So it is served exactly
  as if the network had delayed it.
- A delayed request is served as soon as any other request arrives on its connection. So later
  requests neither overtake the delayed request nor share its delay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable

    from streambus_broker.network.connection import Connection, Route

COALESCE_THRESHOLD = 1_000
DELAY_S = 0.01


class RequestCoalescer:
    """Tracks connections whose non-urgent requests are delayed, to serve them on one timer.

    Args:
        loop: The event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: list[Connection] = []
        self._last_counts: dict[Route, int] = {}

    def update_routes(self, routes: Iterable[Route]) -> None:
        """Decide for each route whether to batch its requests; called once per tick."""
        for route in routes:
            if not route.is_urgent:
                count = route.stats.requests
                route.coalesces = count - self._last_counts.get(route, 0) > COALESCE_THRESHOLD
                self._last_counts[route] = count

    def add(self, connection: Connection) -> None:
        """Have a connection serve its waiting requests with the next batch."""
        if not self._waiting:
            self._loop.call_later(DELAY_S, self._serve)
        self._waiting.append(connection)

    def _serve(self) -> None:
        waiting, self._waiting = self._waiting, []
        for connection in waiting:
            connection.process_coalesced()
