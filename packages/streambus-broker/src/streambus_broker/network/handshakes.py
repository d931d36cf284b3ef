"""How many TLS handshakes run at a time, over all data ports of a broker.

A handshake costs the event loop some milliseconds. After a failover a thousand clients come at
once, and established connections must not wait for all of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

CONCURRENT_MAX = 20
PER_ITERATION_MAX = 3
_SLOT_TIMEOUT_S = 0.2
"""The longest time for which a TLS handshake counts against the concurrency limit.

The expensive part is over by then, and a stalled client must not block others.
"""


class HandshakeLimiter:
    """Limits the number of concurrent TLS handshakes.

    Args:
        concurrent_max: The number of slots.
        per_iteration_max: The most handshakes that start in one event loop iteration.

    Attributes:
        under_way: Slots in use.
    """

    def __init__(
        self, concurrent_max: int = CONCURRENT_MAX, per_iteration_max: int = PER_ITERATION_MAX
    ) -> None:
        self.under_way = 0
        self._per_iteration_max = per_iteration_max
        self._slots = asyncio.Semaphore(concurrent_max)
        self._waiting: deque[asyncio.Future[None]] = deque()

    @asynccontextmanager
    async def place(self) -> AsyncIterator[None]:
        """Wait until a TLS handshake may start.

        Both concurrent handshakes and new handshakes per event loop iteration are limited.
        """
        loop = asyncio.get_running_loop()
        await self._slots.acquire()
        self.under_way += 1
        is_held = True

        def give_back() -> None:
            nonlocal is_held
            if is_held:
                is_held = False
                self.under_way -= 1
                self._slots.release()

        timer = loop.call_later(_SLOT_TIMEOUT_S, give_back)
        try:
            if not self._waiting:
                loop.call_soon(self._start_some)
            self._waiting.append(turn := loop.create_future())
            await turn
            yield
        finally:
            timer.cancel()
            give_back()

    def _start_some(self) -> None:
        """Start the oldest and the newest handshakes in turn.

        A health probe looks like any client until its handshake is over. In this order it does not
        wait for an earlier burst, and no client starves.
        """
        waiting = self._waiting
        for index in range(min(self._per_iteration_max, len(waiting))):
            if not (turn := waiting.pop() if index % 2 else waiting.popleft()).cancelled():
                turn.set_result(None)
        if waiting:
            asyncio.get_running_loop().call_soon(self._start_some)
