"""Pending reads, which wait for leadership confirmation and then for their index to be applied.

Pure bookkeeping. The reads of one event-loop turn share a ticket, so the leader confirms them
together.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from streambus_raft._event_loop import Waiter


class PendingRead(NamedTuple):
    """A read and its waiter, which gets a result before ``deadline_tick``."""

    query: Any
    waiter: Waiter[Any]
    deadline_tick: int


class PendingReads:
    """The reads of one node."""

    def __init__(self) -> None:
        self._queued: list[PendingRead] = []
        self._requested: dict[int, list[PendingRead]] = {}
        self._retry: list[PendingRead] = []
        self._confirmed: deque[tuple[int, list[PendingRead]]] = deque()

    @property
    def pending_count(self) -> int:
        """Reads that are still pending."""
        groups = [*self._requested.values(), *(reads for _, reads in self._confirmed)]
        return len(self._queued) + len(self._retry) + sum(map(len, groups))

    @property
    def has_queued(self) -> bool:
        """Whether any reads have not been submitted to the core yet."""
        return bool(self._queued)

    @property
    def has_retries(self) -> bool:
        """Whether any failed reads wait for the next tick."""
        return bool(self._retry)

    def add(self, read: PendingRead) -> None:
        """Queue a read for the next batch that is submitted to the core."""
        self._queued.append(read)

    def take_queued(self) -> list[PendingRead]:
        """Remove and return the reads not yet submitted to the core."""
        queued, self._queued = self._queued, []
        return queued

    def mark_requested(self, ticket: int, reads: list[PendingRead]) -> None:
        """Record that ``reads`` were submitted to the core."""
        self._requested[ticket] = reads

    def mark_confirmed(self, ticket: int, index: int) -> None:
        """Record that the read batch with id ``ticket`` may be served once ``index`` is applied."""
        reads = self._requested.pop(ticket, None)
        if reads is not None:
            self._confirmed.append((index, reads))

    def mark_failed(self, ticket: int) -> None:
        """Queue the read batch with id ``ticket`` for a retry: the core could not confirm it."""
        self._retry += self._requested.pop(ticket, ())

    def retry_confirmed(self) -> None:
        """Queue the confirmed reads for a retry: no leader sends the entries that they await."""
        while self._confirmed:
            self._retry += self._confirmed.popleft()[1]

    def retry_requests(self) -> bool:
        """Retry failed reads now that a leader is known; return whether there are any."""
        self._queued, self._retry = [*self._retry, *self._queued], []
        return bool(self._queued)

    def take_ready(self, applied: int) -> list[PendingRead]:
        """Remove and return the confirmed reads whose read index has been applied."""
        if not self._confirmed:
            return []
        due: list[PendingRead] = []
        later: deque[tuple[int, list[PendingRead]]] = deque()
        for index, reads in self._confirmed:
            if index <= applied:
                due += reads
            else:
                later.append((index, reads))
        self._confirmed = later
        return due

    def tick(self, tick: int) -> list[PendingRead]:
        """Retry failed reads; remove and return the reads that have timed out."""
        if not self._retry:
            return []
        retry, self._retry = self._retry, []
        self._queued = [read for read in retry if read.deadline_tick > tick] + self._queued
        return [read for read in retry if read.deadline_tick <= tick]

    def take_all(self) -> list[PendingRead]:
        """Remove and return all pending reads, so that the caller can fail them."""
        reads = [*self._queued, *self._retry]
        for group in self._requested.values():
            reads += group
        for _, group in self._confirmed:
            reads += group
        self._queued, self._retry = [], []
        self._requested.clear()
        self._confirmed.clear()
        return reads
