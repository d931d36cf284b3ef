"""Sends the saved batches of a restore to their partitions.

Each partition has a queue and one request in flight. So the target works while the next objects are
read, and many small ranges of batches share one request and one sync.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Append = Callable[[bytes, int], Awaitable[None]]

REQUEST_BYTES_MAX = 1020 * 1024
"""The size limit of a request; below 1 MiB the encoder reuses its buffer."""
_QUEUED_BYTES_MAX = 16 * 1024 * 1024
_REQUESTS_MAX = 64


class Chunk(NamedTuple):
    """Consecutive batches of a partition, and the log end offset after them."""

    batches: bytes
    end: int


class SendQueues:
    """The send queues of all partitions, with a shared byte limit.

    Args:
        tasks: The task group that runs the requests. Exiting the group waits for the requests, and
            raises their errors.
    """

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks
        self._queues: dict[Append, deque[Chunk]] = {}
        self._queued_bytes = 0
        self._drained = asyncio.Event()
        self._requests = asyncio.Semaphore(_REQUESTS_MAX)

    async def put(self, append: Append, chunk: Chunk) -> None:
        """Queue a chunk for the partition that ``append`` writes to; wait while queues are full."""
        if append not in self._queues:
            self._queues[append] = deque()
            self._tasks.create_task(self._drain(append))
        self._queues[append].append(chunk)
        self._queued_bytes += len(chunk.batches)
        while self._queued_bytes > _QUEUED_BYTES_MAX:
            self._drained.clear()
            await self._drained.wait()

    async def _drain(self, append: Append) -> None:
        queue = self._queues[append]
        while queue:
            async with self._requests:
                batches, end = _merge_chunks(queue)
                await append(batches, end)
            self._queued_bytes -= len(batches)
            self._drained.set()
        del self._queues[append]


def _merge_chunks(queue: deque[Chunk]) -> Chunk:
    """Dequeue and merge as many chunks as fit into one request, but at least one."""
    taken = [queue.popleft()]
    size_bytes = len(taken[0].batches)
    while queue and (size_bytes := size_bytes + len(queue[0].batches)) <= REQUEST_BYTES_MAX:
        taken.append(queue.popleft())
    return Chunk(b"".join(each.batches for each in taken), taken[-1].end)
