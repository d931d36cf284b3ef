"""Stores the changes of one queue partition in order, and retries each until it is committed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.partitions.node import wait_for_commit
from streambus_broker.queues.state_store import SUCCESS
from streambus_protocol import ErrorCode, QueueResult, QueueStateChange

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.queues.reclaim import Holders
    from streambus_broker.queues.state import QueueState
    from streambus_broker.queues.state_store import StateStore
    from streambus_protocol import QueueOwner

_RETRY_S = 0.1
_FINAL_TRIES = 100


class StateWriter:
    """Writes one change at a time; all callers of `flush` meanwhile share the next one.

    Attributes:
        transaction_id: The open dead letter transaction, or -1. Storing another value aborts it.
        problem: Why the current change is not committed yet, after a failed try.
        stored_s: When the coordinator last confirmed this writer.
    """

    def __init__(
        self,
        node: Node,
        replica: Replica,
        store: StateStore,
        owner: QueueOwner,
        state: QueueState,
        holders: Holders,
    ) -> None:
        self._holders = holders
        self.transaction_id = -1
        self.problem: str | None = None
        self.stored_s = node.loop.time()
        self._node = node
        self._replica = replica
        self._store = store
        self._state = state
        self._last = QueueStateChange(
            owner, 0, state.progress, (), -1, commit=False, holders=holders.ids
        )
        self._lettered: Sequence[int] = ()
        self._wanted = asyncio.Event()
        self._next: asyncio.Future[QueueResult] = node.loop.create_future()
        self._current = self._next

    @property
    def is_dirty(self) -> bool:
        """Whether the state has changed since the last write began."""
        has_moved = self._state.cursor != self._last.progress.cursor
        return bool(self._state.table.dirty) or has_moved or self._holders.ids != self._last.holders

    def flush(self) -> asyncio.Future[QueueResult]:
        """Commit the present state. The future is shared, so do not cancel it.

        Without changes, this only checks that the state was not reset or deleted.
        """
        self._wanted.set()
        return self._next

    def commit_letters(self, offsets: Sequence[int]) -> asyncio.Future[QueueResult]:
        """Finish failed records, atomically with the commit of `transaction_id`."""
        self._lettered = offsets
        return self.flush()

    def fail(self, result: QueueResult) -> None:
        """Complete all present and future flushes with an error, after `run` has ended."""
        for future in (self._current, self._next):
            if not future.done():
                future.set_result(result)

    async def run(self, on_stored: Callable[[], None]) -> None:
        """Write until cancelled.

        Raises:
            RefusedError: The state in memory is invalid, and has to be reloaded.
        """
        while await self._wanted.wait():
            self._wanted.clear()
            self._current, self._next = self._next, self._node.loop.create_future()
            lettered, self._lettered = self._lettered, ()
            self._state.finish_failed(lettered, has_letters=True)
            progress, pages, finished_keys = self._state.take_changes()
            change = QueueStateChange(
                *self._last[:2], progress, pages, self.transaction_id, bool(lettered),
                holders=self._holders.ids,
            )  # fmt: skip
            is_new = change != self._last
            if is_new:
                change = change._replace(sequence=change.sequence + 1)
            if lettered:
                self.transaction_id = -1
            self._last = change._replace(pages=(), transaction_id=self.transaction_id, commit=False)
            while problem := await self._try(change._replace(check_only=not is_new)):
                self.problem = f"the queue's state cannot be stored: {problem}"
                await asyncio.sleep(_RETRY_S)
            self.problem, self.stored_s = None, self._node.loop.time()
            self._holders.stored = change.holders
            self._state.unblock(finished_keys)
            self._current.set_result(SUCCESS)
            on_stored()

    async def write_final(self, end_offset: int) -> None:
        """Report the totals of a deleted partition, after `run` has ended."""
        change = self._last._replace(progress=self._state.final_progress(end_offset))
        for _ in range(_FINAL_TRIES):
            if (await self._store.write(change)).error in (0, ErrorCode.STALE_QUEUE_STATE):
                return
            await asyncio.sleep(_RETRY_S)

    async def _try(self, change: QueueStateChange) -> str | None:
        node, cursor = self._node, change.progress.cursor
        # A single replica serves records before they are synced. If a power cut took them, the
        # stored cursor would skip their successors. A single broker syncs both logs in order.
        may_lose = len(node.state.brokers) > 1 and self._replica.stored.durable < cursor
        if may_lose and (problem := await wait_for_commit(node, self._replica, cursor)):
            return problem
        error, detail, *_ = await self._store.write(change)
        if error == ErrorCode.STALE_QUEUE_STATE or (error and not ErrorCode(error).retriable):
            raise RefusedError(ErrorCode.STALE_QUEUE_STATE, detail or "")
        return detail if error else None
