"""Recovery after other code has cancelled a producer's tasks.

An asyncio program often cancels all tasks, and only then closes its resources. ``asyncio.run``
cancels all tasks too, and then ends the loop. The cancellation looks the same in both cases, so:

1. The tasks restart after `RESTART_S`, on a timer. An immediate restart would never end for a
   program that cancels tasks until none is left.
2. Records count as lost only when the loop ends. A loop announces its end by closing its async
   generators; a loop that was closed without this step is noticed at garbage collection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from streambus_client._aio._tasks import BackgroundTasks

RESTART_S = 0.05


class Recovery:
    """Restarts cancelled tasks, or reports that their event loop has ended.

    Args:
        tasks: the client's tasks.
        restart: starts the tasks again, if they have work.
        on_loop_end: fails the work that is left. It may be called more than once.
    """

    def __init__(
        self, tasks: BackgroundTasks, restart: Callable[[], None], on_loop_end: Callable[[], None]
    ) -> None:
        self._tasks = tasks
        self._restart = restart
        self._on_loop_end = on_loop_end
        self._timer: asyncio.TimerHandle | None = None
        self._watch: AsyncGenerator[None] | None = None
        self._pid = 0

    def on_cancelled(self) -> None:
        """Handle the cancellation of a task that has work left."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # trio cancels these tasks only when its loop ends
            self._on_loop_end()
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_later(RESTART_S, self._restart)
        if self._watch is None:
            self._pid = os.getpid()
            self._watch = self._until_loop_ends()
            with contextlib.suppress(StopIteration):
                self._watch.asend(None).send(None)  # runs to the `yield`, and registers it

    async def stop(self) -> None:
        """Stop watching, because the client closes."""
        if self._timer is not None:
            self._timer.cancel()
        watch = self._watch
        self._watch = None
        if watch is not None:
            await watch.aclose()

    async def _until_loop_ends(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if self._watch is not None:
                self._watch = None
                await self.stop()
                self._on_loop_end()
                await self._tasks.end()  # those that have restarted

    def __del__(self) -> None:
        if self._watch is not None and self._pid == os.getpid():
            self._on_loop_end()
