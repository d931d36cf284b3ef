"""Schedules records for workers: ordering, retries and dead letters. Pure.

Rules:
    1. Records with the same *ordering key* are handled sequentially. Depending on ``order``, an
       ordering key identifies a record key within a partition, a whole partition, or a single
       record.
    2. A record that awaits a retry blocks later records with its ordering key; other keys continue.
    3. Records are queued up to a target count, the *window*, and beyond it while a worker would
       otherwise be idle. Each partition's limit is twice the window minus the total number of
       queued records, but at least one record per worker. So blocked partitions never stop the
       others, and memory stays bounded.
"""

from __future__ import annotations

import heapq
from collections import deque
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from streambus_client._consumer.membership import Claim
    from streambus_client._group.options import Order
    from streambus_client._group.retries import Retry
    from streambus_client._types import Record, TopicPartition

WINDOW_PER_WORKER = 100
"""The number of records queued per worker, so that a slow key does not leave workers idle."""
WINDOW_MIN = 500
"""The minimum capacity of the workers' queue, because each refill costs two thread switches."""


class Task:
    """One record to be handled.

    Attributes:
        record: The record.
        claim: The member's ownership state for the record's partition.
        ordering_key: Records with the same ordering key are handled in order.
        failures: How often its handler has raised.
        next_task: The next record with the same ordering key, if any.
    """

    __slots__ = ("claim", "failures", "next_task", "ordering_key", "record")

    def __init__(self, record: Record, claim: Claim, ordering_key: Hashable) -> None:
        self.record = record
        self.claim = claim
        self.ordering_key = ordering_key
        self.failures = 0
        self.next_task: Task | None = None


class _ScheduledRetry(NamedTuple):
    """A task scheduled for a retry; ``number`` breaks ties between equal retry times."""

    at: float
    number: int
    task: Task


class Workers:
    """Schedules fetched records for the workers, and tracks them until they are finished.

    Args:
        count: The number of workers.
        order: The scope of sequential processing: per key, per partition, or none.
        retry: How often, and after how long, a record is retried; None for never.

    Attributes:
        count: The number of workers.
        ready: The records that a worker may begin now.
        has_backlog: Whether fetched records are waiting for queue space. If so, an idle worker
            wakes the loop that refills the queue.
    """

    def __init__(self, count: int, order: Order, retry: Retry | None) -> None:
        self.count = count
        self.ready: deque[Task] = deque()
        self.has_backlog = False
        self._open_count = 0
        self._open_counts: dict[TopicPartition, int] = {}
        self._window = max(count * WINDOW_PER_WORKER, WINDOW_MIN)
        self._order = order
        self._retry = retry
        self._last: dict[Hashable, Task] = {}  # by ordering key
        self._retries: list[_ScheduledRetry] = []
        self._number = 0

    def needs_refill(self) -> bool:
        """Whether the workers' queue should be refilled from the fetched records (rule 3)."""
        return self._open_count < self._window or len(self._last) - len(self._retries) < self.count

    def capacity(self, where: TopicPartition) -> int:
        """How many more records of a partition may be queued for the workers (rule 3)."""
        held = self._open_counts.get(where, 0)
        return max((2 * self._window - self._open_count - held) // 2, self.count - held, 0)

    def add(self, claim: Claim, records: list[Record]) -> None:
        """Queue records of one partition, in order."""
        self._open_count += len(records)
        self._open_counts[claim.where] = self._open_counts.get(claim.where, 0) + len(records)
        last, order, epoch = self._last, self._order, claim.epoch
        for record in records:
            key: Hashable = epoch
            if order == "key" and record.key is not None:
                key = epoch, record.key
            elif order != "partition":
                key = epoch, record.offset
            before = last.get(key)
            last[key] = task = Task(record, claim, key)
            if before is None:
                self.ready.append(task)
            else:
                before.next_task = task

    def finished(self, task: Task) -> None:
        """Finish a record; the next record with its ordering key becomes ready."""
        self._open_count -= 1
        self._open_counts[task.claim.where] -= 1
        following, task.next_task = task.next_task, None
        if following is None:
            del self._last[task.ordering_key]
        else:
            self.ready.append(following)

    def on_failure(self, task: Task, now: float) -> bool:
        """Record a handler failure; return whether the record will be retried."""
        task.failures += 1
        if self._retry is None or task.failures >= self._retry.attempts:
            return False
        self._number += 1
        at = now + self._retry.wait_s(task.failures)
        heapq.heappush(self._retries, _ScheduledRetry(at, self._number, task))
        return True

    def retry_due(self, now: float) -> bool:
        """Make the records whose retry is due ready; return whether there were any."""
        waiting = len(self._retries)
        while self._retries and self._retries[0].at <= now:
            self.ready.append(heapq.heappop(self._retries).task)
        return len(self._retries) < waiting


def already_running_error() -> InvalidArgumentError:
    """Create the error for a consumer call that is not allowed while ``run`` is in progress."""
    return InvalidArgumentError(
        "run", "is already in progress: stop it first, or use another consumer"
    )


def check_start(topics: Iterable[str], dead_letters: str | None, *, running: bool) -> None:
    """Check that ``run`` may start.

    Raises:
        InvalidArgumentError: another ``run`` is in progress, or the consumer subscribes to its own
            dead letter topic.
    """
    if running:
        raise already_running_error()
    if dead_letters is not None and any(fnmatchcase(dead_letters, each) for each in topics):
        raise InvalidArgumentError(
            "dead_letters",
            f"is {dead_letters!r}, which this consumer reads: a failing record would loop for"
            "ever; use another topic",
        )
