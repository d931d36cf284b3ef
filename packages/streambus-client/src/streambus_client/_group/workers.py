"""Which record a worker gets next: order, retries, dead letters. Pure.

Rules:
    1. Records of one *lane* are handled one after the other, in their order. A lane is a key of a
       partition, or a whole partition, or a single record.
    2. A record that awaits a retry keeps its lane: later records of that lane wait, other lanes
       continue.

Whatever becomes ready is returned, and the shell gives it to its workers. They skip records whose
partition has gone meanwhile: others get those.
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
        lane: The key of its lane: records of one lane are handled in order.
        failures: How often its handler has raised.
    """

    __slots__ = ("claim", "failures", "lane", "record")

    def __init__(self, record: Record, claim: Claim, ordering_key: Hashable) -> None:
        self.record = record
        self.claim = claim
        self.lane = ordering_key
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
        retry: How often, and after how long, a record is tried again; None for never.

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
        """Queue records in order; return the records that are first in their lanes."""
        ready = []
        for record, claim in records:
            task = Task(record, claim, self._ordering_key(record, claim))
            self.open_count += 1
            ordering_key = self._by_ordering_key.get(task.lane)
            if ordering_key is None:
                self._by_ordering_key[task.lane] = deque((task,))
                ready.append(task)
            else:
                ordering_key.append(task)
        return ready

    def _ordering_key(self, record: Record, claim: Claim) -> Hashable:
        if self._order == "partition":
            return claim.epoch
        if self._order == "key" and record.key is not None:
            return claim.epoch, record.key
        return claim.epoch, record.offset

    def finished(self, task: Task) -> Task | None:
        """A record is done with; give the next one of its lane."""
        self.open_count -= 1
        ordering_key = self._by_ordering_key[task.lane]
        ordering_key.popleft()
        if ordering_key:
            return ordering_key[0]
        del self._by_ordering_key[task.lane]
        return None

    def failed(self, task: Task, now: float) -> bool:
        """A handler raised: whether the record is tried again."""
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
    return InvalidArgumentError("run", "is under way: stop it first, or use another consumer")


def check_start(topics: Iterable[str], dead_letters: str | None, *, running: bool) -> None:
    """Refuse a ``run`` beside another one, or one that would read its own dead letters.

    Raises:
        InvalidArgumentError: in both cases.
    """
    if running:
        raise busy_running()
    if dead_letters is not None and any(fnmatchcase(dead_letters, each) for each in topics):
        raise InvalidArgumentError(
            "dead_letters",
            f"is {dead_letters!r}, which this consumer reads: a failing record would circle for "
            "ever; use another topic",
        )


def dead_letter_headers(task: Task, error: BaseException) -> list[tuple[str, bytes | None]]:
    """The headers of a record that was given up: its own, where it was, and why."""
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
