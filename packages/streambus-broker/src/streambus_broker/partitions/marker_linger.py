"""Delays transaction markers briefly, to replicate them with the next transaction's records.

A producer that runs one transaction after the other has a marker and a batch appended within a few
milliseconds. Replicated together, they cost each replica one sync instead of two.

Rules:

- A marker is delayed while a batch waits for its coordinator to add this partition to the next
  transaction. A marker is also delayed by up to `LINGER_S` in expectation of a batch, if a batch
  followed the previous marker within that time.
- The total wait is at most `LINGER_S_MAX`. The coordinator sees it as network latency.
- After two consecutive waits without a batch, the next `BACKOFF_MARKERS` markers are not delayed.
  The producer may be waiting for a consumer to see the commit before it sends more records.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

LINGER_S = 0.005
LINGER_S_MAX = 0.02
BACKOFF_MARKERS = 30


class MarkerLinger:
    """One partition's transaction markers, delayed to be replicated with the next batch."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._last_marker_s = -math.inf  # when the last marker arrived
        self._batch_followed = False  # whether a batch arrived soon after the last marker
        self._backoff_count = 0
        self._last_missed = False  # whether the last wait ended without a batch
        self._waiting: list[Callable[[], None]] = []
        self._deadline_s = 0.0  # the latest end of the current wait
        self._timer: asyncio.TimerHandle | None = None

    def on_marker(self, write: Callable[[], None], *, announcing: bool) -> None:
        """Write a transaction marker by calling ``write`` once, now or after a short delay.

        Args:
            write: Appends the marker.
            announcing: Whether a batch is waiting for this partition to be added to its
                transaction.
        """
        followed, self._batch_followed = self._batch_followed, announcing
        self._last_marker_s = now_s = self._loop.time()
        if self._waiting:
            self._waiting.append(write)
        elif (followed or announcing) and not self._backoff_count:
            self._waiting.append(write)
            self._deadline_s = now_s + LINGER_S_MAX
            self._wait_until(self._deadline_s if announcing else now_s + LINGER_S)
        else:
            self._backoff_count = max(0, self._backoff_count - 1)
            write()

    def on_batch(self) -> None:
        """Record that a transaction's first batch has arrived and awaits its coordinator."""
        self._batch_followed = self._loop.time() - self._last_marker_s <= LINGER_S
        if self._waiting:
            self._wait_until(self._deadline_s)

    def write(self) -> None:
        """Write the delayed markers, just before the next transaction's batch is appended."""
        if self._timer is not None:
            self._timer.cancel()
            self._last_missed = False
        waiting, self._waiting, self._timer = self._waiting, [], None
        for write in waiting:
            write()

    def _wait_until(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(at_s, self._record_miss)

    def _record_miss(self) -> None:
        again = self._last_missed
        self.write()
        self._last_missed, self._backoff_count = True, BACKOFF_MARKERS if again else 0
