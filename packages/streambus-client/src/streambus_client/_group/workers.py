"""Schedules records for workers: ordering, retries and dead letters. Pure.

Rules:
    1. Records with the same *ordering key* are handled sequentially. An ordering key covers a key
       of a partition, or a whole partition, or a single record.
    2. A record that awaits a retry blocks later records with its ordering key; other keys continue.

Methods return the records that become ready, and the caller passes them to its workers. Workers
skip records of revoked partitions, which the new owner receives.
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
    from streambus_client._group.options import Order, Retry
    from streambus_client._types import Record

WINDOW_PER_WORKER = 100
"""Records taken ahead for each worker: a slow key does not keep the others waiting."""


class Task:
    """One record to be handled.

    Attributes:
        record: The record.
        claim: The claim on its partition.
        ordering_key: Records with the same ordering key are handled in order.
        failures: How often its handler has raised.
    """

    __slots__ = ("claim", "failures", "ordering_key", "record")

    def __init__(self, record: Record, claim: Claim, ordering_key: Hashable) -> None:
        self.record = record
        self.claim = claim
        self.ordering_key = ordering_key
        self.failures = 0


class _Later(NamedTuple):
    """A task scheduled for a retry; ``number`` orders equal times."""

    at: float
    number: int
    task: Task


class Workers:
    """The records that were taken and are not finished.

    Args:
        count: The number of workers.
        order: Which records wait for each other.
        retry: How often, and after how long, a record is retried; None for never.

    Attributes:
        open_count: Records that were taken and are not finished.
    """

    def __init__(self, count: int, order: Order, retry: Retry | None) -> None:
        self.open_count = 0
        self._window = count * WINDOW_PER_WORKER
        self._order = order
        self._retry = retry
        self._by_ordering_key: dict[Hashable, deque[Task]] = {}
        self._later: list[_Later] = []
        self._number = 0

    @property
    def room(self) -> int:
        """How many more records may be taken now."""
        return max(self._window - self.open_count, 0)

    def add(self, records: Iterable[tuple[Record, Claim]]) -> list[Task]:
        """Queue records in order; return those that are first for their ordering key."""
        ready = []
        for record, claim in records:
            task = Task(record, claim, self._ordering_key(record, claim))
            self.open_count += 1
            queue = self._by_ordering_key.get(task.ordering_key)
            if queue is None:
                self._by_ordering_key[task.ordering_key] = deque((task,))
                ready.append(task)
            else:
                queue.append(task)
        return ready

    def _ordering_key(self, record: Record, claim: Claim) -> Hashable:
        if self._order == "partition":
            return claim.epoch
        if self._order == "key" and record.key is not None:
            return claim.epoch, record.key
        return claim.epoch, record.offset

    def finished(self, task: Task) -> Task | None:
        """Finish a record; return the next record with the same ordering key."""
        self.open_count -= 1
        queue = self._by_ordering_key[task.ordering_key]
        queue.popleft()
        if queue:
            return queue[0]
        del self._by_ordering_key[task.ordering_key]
        return None

    def failed(self, task: Task, now: float) -> bool:
        """Record a handler failure; return whether the record will be retried."""
        task.failures += 1
        if self._retry is None or task.failures >= self._retry.attempts:
            return False
        self._number += 1
        at = now + self._retry.wait_s(task.failures)
        heapq.heappush(self._later, _Later(at, self._number, task))
        return True

    def due(self, now: float) -> list[Task]:
        """The records whose retry is due."""
        found = []
        while self._later and self._later[0].at <= now:
            found.append(heapq.heappop(self._later).task)
        return found

    def next_due(self) -> float | None:
        """The time of the next retry, in seconds."""
        return self._later[0].at if self._later else None


def busy_running() -> InvalidArgumentError:
    """The error for a call that would take the consumer's records or connections from ``run``."""
    return InvalidArgumentError(
        "run", "is already in progress: stop it first, or use another consumer"
    )


def check_start(topics: Iterable[str], dead_letters: str | None, *, running: bool) -> None:
    """Reject a concurrent ``run``, or a ``run`` that would read its own dead letters.

    Raises:
        InvalidArgumentError: in both cases.
    """
    if running:
        raise busy_running()
    if dead_letters is not None and any(fnmatchcase(dead_letters, each) for each in topics):
        raise InvalidArgumentError(
            "dead_letters",
            f"is {dead_letters!r}, which this consumer reads: a failing record would loop for"
            "ever; use another topic",
        )


def dead_letter_headers(task: Task, error: BaseException) -> list[tuple[str, bytes | None]]:
    """A dead letter's headers: the original headers, its source position, and the error."""
    record = task.record
    why = {
        "streambus.topic": record.topic,
        "streambus.partition": str(record.partition),
        "streambus.offset": str(record.offset),
        "streambus.attempts": str(task.failures),
        "streambus.error": f"{type(error).__name__}: {error}"[:1000],
    }
    return [
        *record.headers,
        *((name, text.encode(errors="backslashreplace")) for name, text in why.items()),
    ]
