"""Briefly pauses transaction commits while a backup or a link records the log end offsets.

Leaders record their end offsets a few milliseconds apart. A transaction that committed in between
would be restored in some partitions only. So coordinators defer new commits, and first deliver the
markers of earlier commits. Aborts continue, since a restore aborts open transactions.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.partitions.node import Node

_POLL_S = 0.001


class CommitGate:
    """The gate that holds back transaction commits on this broker during a commit pause.

    Pauses with different ids may overlap. Backups use negative ids.

    Args:
        node: This broker.
        serving: Returns this broker's coordinators, once all have loaded their logs.
    """

    def __init__(self, node: Node, serving: Callable[[], Awaitable[list[Coordinator]]]) -> None:
        self._node = node
        self._get_coordinators = serving
        self._allowed = asyncio.Event()
        self._allowed.set()
        self._timers: dict[int, asyncio.TimerHandle] = {}

    async def wait_open(self) -> None:
        """Wait until commits are allowed. The caller must commit before its next ``await``."""
        while not self._allowed.is_set():
            await self._allowed.wait()

    def resume(self, pause_id: int) -> bool:
        """End a pause; return whether it was still in effect."""
        timer = self._timers.pop(pause_id, None)
        if timer is not None:
            timer.cancel()
        if not self._timers:
            self._allowed.set()
        return timer is not None

    async def pause(self, duration_s: float, pause_id: int) -> bool:
        """Pause new transaction commits, and wait for earlier commits to complete.

        Return whether the earlier commits completed within half of ``duration_s``.

        A commit older than ``duration_s`` may be waiting for an unreachable partition. In that case
        the pause fails immediately; otherwise every pause would run into its timeout.
        """
        self.resume(pause_id)
        self._allowed.clear()
        self._timers[pause_id] = self._node.loop.call_later(duration_s, self.resume, pause_id)
        since_ms = self._node.time.latest_ms() - int(duration_s * 1000)
        try:
            async with asyncio.timeout(duration_s / 2):
                coordinators = await self._get_coordinators()
                if any(each.transactor.oldest_commit_ms() < since_ms for each in coordinators):
                    return False
                for coordinator in coordinators:
                    await _wait_for_markers(coordinator)
        except TimeoutError, RefusedError:
            return False
        return True


async def _wait_for_markers(coordinator: Coordinator) -> None:
    """Wait until all of a coordinator's commit markers are written to their partitions.

    Raises:
        RefusedError: The coordinator's log cannot commit.
    """
    while coordinator.transactor.oldest_commit_ms() < math.inf:  # noqa: ASYNC110 - briefly
        await asyncio.sleep(_POLL_S)
    # A Kafka producer's next transaction has the same id. A restored coordinator with markers
    # outstanding would also commit that transaction's records.
    if coordinator.shard.transactions.producers:
        await coordinator.committed()
