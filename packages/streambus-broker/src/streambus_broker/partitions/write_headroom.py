"""Keeps the storage's last free memtable for the producers that write little.

A write stall stops every write, including group offsets and a quiet producer's records. So bulk
writers wait earlier: while the data tree is near a stall, each connection may append only
`ALLOWANCE_BYTES`. The flush has enough work meanwhile, so the disk's throughput stays the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from streambus_broker.network.scheduler import FairScheduler, Flow

ALLOWANCE_BYTES = 128 * 1024
WAIT_S_MAX = 2.0
"""After this time all requests go to storage, which has a timeout and reports its errors."""
_CHECK_S = 0.002


class WriteHeadroom:
    """The queue of produce requests that wait for a flush.

    Args:
        loop: The event loop.
        scheduler: Resumes the requests.
        is_near_stall: Whether writes have to be limited now.

    Attributes:
        is_limiting: Whether the allowances apply, or have expired without a flush.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        scheduler: FairScheduler,
        is_near_stall: Callable[[], bool],
    ) -> None:
        self.is_limiting = False
        self._loop = loop
        self._scheduler = scheduler
        self._is_near_stall = is_near_stall
        self._deadline_s = 0.0
        self._written_bytes: dict[Flow, int] = {}
        self._waiting: list[tuple[Flow, Callable[[], None]]] = []

    def admits(self, flow: Flow, size_bytes: int) -> bool:
        """Whether a connection may append now; otherwise it has to `wait`."""
        if not self.is_limiting:
            if not self._is_near_stall():
                return True
            self.is_limiting, self._deadline_s = True, self._loop.time() + WAIT_S_MAX
            self._loop.call_later(_CHECK_S, self._check)
        total_bytes = self._written_bytes.get(flow, 0) + size_bytes
        if total_bytes > ALLOWANCE_BYTES:
            return self._loop.time() >= self._deadline_s
        self._written_bytes[flow] = total_bytes
        return True

    def wait(self, flow: Flow, resume: Callable[[], None]) -> None:
        """Call ``resume`` in a turn of the flow, once a flush has ended."""
        self._waiting.append((flow, resume))

    def _check(self) -> None:
        self.is_limiting, is_late = self._is_near_stall(), self._loop.time() >= self._deadline_s
        if self.is_limiting:
            self._loop.call_later(50 * _CHECK_S if is_late else _CHECK_S, self._check)
        if is_late or not self.is_limiting:
            waiting, self._waiting, self._written_bytes = self._waiting, [], {}
            for flow, resume in waiting:
                self._scheduler.defer(flow, resume)
