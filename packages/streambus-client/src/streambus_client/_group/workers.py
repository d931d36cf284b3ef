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
    4. A batch holds records of one partition, so a failing batch blocks no other partition. It is
       queued when it is full, or when its wait is over and no earlier batch blocks it. Every
       partition may hold one batch, whatever rule 3 says.
    5. Only a single record becomes a dead letter. A batch that is given up is bisected; its parts
       inherit the attempt number, so each is tried at least once.
"""

from __future__ import annotations

import heapq
from collections import deque
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from streambus_client._group.causes import OUTAGE_WAIT_S, Cause, cause_of
from streambus_client._group.health import describe_error
from streambus_client._group.retries import postponement_s, retry_delay_s
from streambus_client.errors import InvalidArgumentError
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

    from streambus_client._consumer.membership import Claim
    from streambus_client._group.health import HandlerStatus
    from streambus_client._group.options import RunOptions
    from streambus_client._types import Record, TopicPartition

WINDOW_PER_WORKER = 100
"""The number of records queued per worker, so that a slow key does not leave workers idle."""
WINDOW_MIN = 500
"""The minimum capacity of the workers' queue, because each refill costs two thread switches."""


class Task:
    """One call of the handler: a record, or a batch.

    Attributes:
        record: The record, or the batch's first record.
        batch: The records for a batch handler; None for a record handler.
        claim: The member's ownership state for the record's partition.
        ordering_key: Records with the same ordering key are handled in order.
        failures: The number of its failed attempts.
        next_task: The next task with the same ordering key, if any.
    """

    __slots__ = ("batch", "claim", "failures", "next_task", "ordering_key", "record")

    def __init__(
        self,
        record: Record,
        claim: Claim,
        ordering_key: Hashable,
        batch: list[Record] | None = None,
    ) -> None:
        self.record = record
        self.batch = batch
        self.claim = claim
        self.ordering_key = ordering_key
        self.failures = 0
        self.next_task: Task | None = None

    @property
    def records(self) -> list[Record]:
        """All records of the task."""
        return self.batch or [self.record]

    def argument(self, records: list[Record[Any, Any]]) -> object:
        """The handler's argument, given this task's records in any form."""
        return records[0] if self.batch is None else records.copy()

    def __str__(self) -> str:
        first, last = self.record.offset, self.records[-1].offset
        offsets = f"offset {first}" if first == last else f"offsets {first} to {last}"
        return f"{self.claim.where} at {offsets}"


class Action(Enum):
    """What follows a failed attempt, as the log words it."""

    RETRY = "retrying"
    WAIT = "not counting the attempt, and retrying"
    SET_ASIDE = "not counting the attempt, and offering the job to all workers again"
    POSTPONE = "postponed"
    SPLIT = "splitting the batch"
    DEAD_LETTER = "writing a dead letter"
    GIVE_UP = "giving up"
    FAIL = "stopping the workers"


class Verdict(NamedTuple):
    """The decision on a failed attempt, with the attempt's number and a line for the log."""

    action: Action
    attempt: int
    message: str


@dataclass(slots=True)
class _PartialBatch:
    """A partition's records that wait for more until ``due_at``."""

    due_at: float
    records: list[Record]


class _ScheduledRetry(NamedTuple):
    """A task scheduled for a retry; ``number`` breaks ties between equal retry times."""

    at: float
    number: int
    task: Task


class Workers:
    """Schedules fetched records for the workers, and tracks them until they are finished.

    Args:
        options: The arguments of the run.
        status: Receives the counts that ``health`` reports.

    Attributes:
        options: The arguments of the run.
        count: The number of workers.
        ready: The tasks that a worker may begin now.
        has_backlog: Whether fetched records are waiting for queue space. If so, an idle worker
            wakes the loop that refills the queue.
        stopping: Whether workers must begin no further task. It may be set without the lock.
        failure: The error that ends the run.
        transform: For ``transform``, runs a transaction that starts with a task and its record.
    """

    def __init__(self, options: RunOptions, status: HandlerStatus) -> None:
        self.options = options
        self.count = count = options.workers
        self.ready: deque[Task] = deque()
        self.has_backlog = self.stopping = False
        self.failure: BaseException | None = None
        self.transform: Callable[[Task, object], Any] | None = None
        self._status = status
        self._open_count = 0
        self._open_counts: dict[TopicPartition, int] = {}
        batch_size = options.batch_size or 1
        self._window = max(
            count * max(WINDOW_PER_WORKER, 2 * batch_size), 2 * options.max_records, WINDOW_MIN
        )
        self._share_min = max(count, batch_size)
        self._last: dict[Hashable, Task] = {}  # by ordering key
        self._partial: dict[Claim, _PartialBatch] = {}
        self._delays_s: dict[Task, float] = {}  # of failed tasks that their workers still hold
        self._retries: list[_ScheduledRetry] = []
        self._number = 0

    @property
    def is_idle(self) -> bool:
        """Whether no record is in progress, or waits for a worker, a retry or its batch."""
        return not (self._open_count or self.has_backlog)

    def needs_refill(self) -> bool:
        """Whether the workers' queue should be refilled from the fetched records (rule 3)."""
        return self._open_count < self._window or len(self._last) - len(self._retries) < self.count

    def capacity(self, where: TopicPartition) -> int:
        """How many more records of a partition may be queued for the workers (rule 3)."""
        held = self._open_counts.get(where, 0)
        return max((2 * self._window - self._open_count - held) // 2, self._share_min - held, 0)

    def add(self, claim: Claim, records: list[Record], now: float) -> None:
        """Queue records of one partition, in order."""
        self._open_count += len(records)
        self._open_counts[claim.where] = self._open_counts.get(claim.where, 0) + len(records)
        if self.options.batch_size is not None:
            self._fill_batches(claim, records, self.options.batch_size, now)
            return
        last, order, epoch = self._last, self.options.order, claim.epoch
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

    def _fill_batches(self, claim: Claim, records: list[Record], size: int, now: float) -> None:
        due_at, start = now + self.options.batch_wait_ms / 1000, 0
        while start < len(records):
            batch = self._partial.setdefault(claim, _PartialBatch(due_at, [])).records
            stop = start + size - len(batch)
            batch += records[start:stop]
            start = stop
            if len(batch) == size:
                self._queue_batch(claim)

    def _queue_batch(self, claim: Claim) -> None:
        batch = self._partial.pop(claim).records
        key = (claim.epoch, batch[0].offset) if self.options.order == "none" else claim.epoch
        before = self._last.get(key)
        self._last[key] = task = Task(batch[0], claim, key, batch)
        if before is None:
            self.ready.append(task)
        else:
            before.next_task = task

    def queue_due(self, now: float) -> bool:
        """Make due retries and partial batches ready; return whether there were any."""
        count = len(self.ready)
        while self._retries and self._retries[0].at <= now:
            self.ready.append(heapq.heappop(self._retries).task)
        self._status.retrying = len(self._retries)
        for claim, partial in list(self._partial.items()):
            if partial.due_at <= now and claim.epoch not in self._last:
                self._queue_batch(claim)
        return len(self.ready) > count

    def drop_revoked(self, is_read: Callable[[Claim], bool]) -> None:
        """End the waits of revoked partitions, so that the workers discard their records.

        Otherwise the records would occupy the window of a partition that is assigned again.
        """
        self.ready += [each.task for each in self._retries if not is_read(each.task.claim)]
        self._retries = sorted(each for each in self._retries if is_read(each.task.claim))
        for claim in [each for each in self._partial if not is_read(each)]:
            self._queue_batch(claim)

    def finished(self, task: Task) -> None:
        """Finish a task; the next task with its ordering key becomes ready."""
        count = 1 if task.batch is None else len(task.batch)
        self._open_count -= count
        self._open_counts[task.claim.where] -= count
        following, task.next_task = task.next_task, None
        if following is None:
            self._last.pop(task.ordering_key, None)  # a late worker may outlive its run
        else:
            self.ready.append(following)

    def drop_followers(self, task: Task, followers: list[Task]) -> None:
        """Finish the record tasks that directly follow a task, which a worker still holds."""
        self._open_count -= len(followers)
        self._open_counts[task.claim.where] -= len(followers)
        for follower in followers:
            task.next_task, follower.next_task = follower.next_task, None
        if task.next_task is None:
            self._last[task.ordering_key] = task

    # --- Failures ---------------------------------------------------------------------------------

    def on_failure(self, task: Task, error: Exception) -> Verdict:
        """Decide what follows a failed attempt. A retry is scheduled by `reschedule`."""
        if (delay_s := postponement_s(error)) is not None:
            self._delays_s[task] = delay_s
            return Verdict(Action.POSTPONE, task.failures + 1, f"{task}: {error}")
        retry, dead_letters = self.options.retry, self.options.dead_letters
        attempt, cause = task.failures + 1, cause_of(error, retry)
        summary = f"{task}, attempt {attempt}: {describe_error(error)}"
        self._status.failures += 1
        self._status.last_error = summary
        if cause is Cause.RECORD:
            task.failures, delay_s = attempt, retry_delay_s(retry, error, attempt)
        if delay_s is not None:
            action, self._delays_s[task] = Action.RETRY, delay_s
        elif cause is Cause.OUTAGE and (retry or dead_letters):
            action = Action.WAIT
            delay_s = self._delays_s[task] = OUTAGE_WAIT_S
        elif cause in (Cause.MISSING, Cause.DEPLOYMENT) or dead_letters is None:
            action = Action.FAIL
            self.fail(error)
        elif len(task.records) > 1:
            action = Action.SPLIT
            task.failures -= 1
            self.split(task, len(task.records) // 2)
        else:
            action = Action.DEAD_LETTER
        when = "" if delay_s is None else f" in {delay_s:g} s"
        return Verdict(action, attempt, f"failed to handle {summary}; {action.value}{when}")

    def split(self, task: Task, count: int) -> None:
        """Keep a batch's first ``count`` records; any others become the next task."""
        if len(task.records) <= count:
            return
        task.batch, others = task.records[:count], task.records[count:]
        rest = Task(others[0], task.claim, task.ordering_key, others)
        rest.failures, rest.next_task, task.next_task = task.failures, task.next_task, rest
        if rest.next_task is None:
            self._last[task.ordering_key] = rest

    def reschedule(self, task: Task, now: float, *, is_read: bool) -> None:
        """Take back an unfinished task from its worker; a revoked partition's does not wait."""
        delay_s = self._delays_s.pop(task, 0.0)
        if delay_s and is_read:
            self._number += 1
            heapq.heappush(self._retries, _ScheduledRetry(now + delay_s, self._number, task))
            self._status.retrying = len(self._retries)
        else:
            self.ready.append(task)

    def on_dead_letter(self, task: Task) -> None:
        """Count a dead letter, unless a rebalance prevented its commit."""
        self._status.dead_letters += task.claim.progress.is_finished(task.record.offset)

    def stop(self) -> None:
        """Let workers begin no further task."""
        self.stopping = True

    def discard_tasks(self) -> None:
        """Free the records that an ended run has left, which reference cycles would keep."""
        for tasks in (self.ready, self._last, self._partial, self._delays_s, self._retries):
            tasks.clear()

    def fail(self, error: BaseException) -> None:
        """End the run with an error; the first error wins."""
        if self.failure is None:
            self.failure = error
            self._status.ended = "failed", describe_error(error)
        self.stopping = True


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
