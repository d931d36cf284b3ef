"""Proves to a leader that no successor has acknowledged a write.

A broker's lease does not prove that: an operator can move a partition or its leadership while the
lease lasts, and the former leader may learn of it late. Two rules close that gap.

1. A leader answers a lookup only after a read barrier on the metadata, which began after the lookup
   arrived or less than `LOOKUP_LEASE_S` before.
2. The new leader of an indexed partition waits that long before it leads (`partitions.roles`). So
   does one whose topic, or a deleted topic of that name, had an index a moment ago.

A change of leader that the barrier has missed was committed after the barrier began. So the
successor was still waiting when the lookup arrived.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.controller.lease import DRIFT, LOOKUP_LEASE_S, NEVER_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.node import Node

_VALID_S = LOOKUP_LEASE_S * (1 - DRIFT)
_RENEW_S = _VALID_S / 2
_BARRIER_TIMEOUT_S = 1.0


class Confirmation:
    """This broker's latest read barrier. Only lookups renew it, so an idle broker sends nothing.

    Args:
        node: This broker.
        catch_up: The read barrier; takes a timeout, and returns whether it has succeeded.
        jobs: Runs the barriers.
    """

    def __init__(
        self, node: Node, catch_up: Callable[[float], Awaitable[bool]], jobs: Jobs
    ) -> None:
        self._node = node
        self._catch_up = catch_up
        self._jobs = jobs
        self._confirmed_s = NEVER_S  # when the last successful barrier began
        self._barrier: asyncio.Task[None] | None = None

    def covers(self, arrived_s: float) -> bool:
        """Whether a lookup may be answered now; starts the next barrier if one is due."""
        if len(self._node.state.brokers) == 1:
            return True
        age_s = arrived_s - self._confirmed_s
        if age_s >= _RENEW_S and self._barrier is None:
            self._barrier = self._jobs.spawn(self._confirm())
        return age_s < _VALID_S

    async def wait(self, arrived_s: float) -> bool:
        """Wait for a barrier that covers a lookup; return whether there is one."""
        for _ in range(2):  # a barrier in progress may have begun too early
            if self.covers(arrived_s):
                return True
            assert self._barrier is not None
            confirmed_s = self._confirmed_s
            await asyncio.wait((self._barrier,))
            if self._confirmed_s == confirmed_s:
                return False
        return self.covers(arrived_s)

    async def _confirm(self) -> None:
        began_s = self._node.steady_s()
        try:
            if await self._catch_up(_BARRIER_TIMEOUT_S):
                self._confirmed_s = began_s
        finally:
            self._barrier = None
