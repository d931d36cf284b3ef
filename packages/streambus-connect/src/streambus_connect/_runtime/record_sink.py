"""One attempt of an at-least-once sink, whose position is its group's offsets.

A failure pauses all workers, and then one record at a time probes the destination. With a backoff
for each record alone, the rate of requests would grow with the backlog. Only a record that
is refused again, although others were delivered meanwhile, pauses no other record.

Some refusals also occur in an outage. Such a record becomes a dead letter only if the destination
accepts another one. If all others wait behind it, the first few are sent ahead, once each.
"""

from __future__ import annotations

import math
import threading
import time
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_client import ClientError, GiveUp, Postpone, Retry, RetryAfter, TopicPartition
from streambus_connect._failure_points import failure_points
from streambus_connect._plugin import Position, TableState
from streambus_connect._refusal import RefusalError
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._runtime.cluster import available_offsets, ensure_topic, retained_offsets
from streambus_connect._runtime.destination import (
    RefusedRecordError,
    gap_error,
    initial_positions,
    verify_positions,
)
from streambus_connect._runtime.replays import is_foreign_replay
from streambus_connect._runtime.stalls import Progress
from streambus_connect.errors import ConfigError, FatalError, InvalidRecordError

if TYPE_CHECKING:
    from streambus_client import Record
    from streambus_connect._config.options import RecordSinkOptions
    from streambus_connect._plugin import RecordSink
    from streambus_connect._runtime.task import Task

_POLL_S = 0.2
_COMMIT_INTERVAL_S, _COMMIT_TIMEOUT_S = 1, 2
_STALL_INTERVAL_S = 20
"""Ample time for the longest backoff and a commit."""
_REPORTED_REFUSALS = 3
"""After so many refusals of one record, the status names it."""
_GIVEN_UP_MAX = 10
"""After so many dead letters of a topic in a row, further refusals count as an outage."""
_SEARCHED_MAX = 10_000
"""How many offsets one attempt searches for a record to send ahead."""
_REPORT_INTERVAL_S = 30
"""How often an outage's error is updated. Its text may differ for each record."""
_BACKOFF = Retry(wait_ms=100, wait_ms_max=10_000)


def run_record_sink(task: Task, options: RecordSinkOptions) -> None:
    """Run until the task is stopped, or an error ends the attempt."""
    with task.plugin() as sink:
        _Attempt(task, options, sink).run()


def _key(where: TopicPartition) -> bytes:
    return f"{where.topic}/{where.partition}".encode()


def begun_partitions(task: Task, partitions: list[TopicPartition]) -> set[TopicPartition]:
    """Select the partitions that the sink's checkpoint topic lists as begun."""
    ranges = retained_offsets(task.admin, checkpoint_topic(task.connector.name))
    keys = {key for batch in task.cluster.read_compacted(ranges) for key in batch.keys}
    return {where for where in partitions if _key(where) in keys}


@dataclass(slots=True)
class _Failures:
    """The failures of a record that awaits a retry.

    Attributes:
        first_at: The time of the first failure.
        count: The failed attempts.
        refusals: The attempts that ended with a `RefusalError`.
        refusal: The last attempt's error, if it was a refusal.
        ahead: By offset, the errors of the later records that were sent ahead of it;
        ahead_from: The offset at which the search for such records continues.
    """

    first_at: float
    count: int = 0
    refusals: int = 0
    refusal: RefusalError | None = None
    ahead: dict[int, str] = field(default_factory=dict)
    ahead_from: int = 0


class _SharedBackoff:
    """Decides when a call may begin. Calls that began before the last failure prove nothing."""

    def __init__(self) -> None:
        self._calls = self._failures = 0
        self._failed_at = self.resume_at = -math.inf

    def begin(self, now: float) -> bool:
        is_allowed = now >= self.resume_at and not (self._failures and self._calls)
        self._calls += is_allowed
        return is_allowed

    def on_success(self, began_at: float) -> None:
        self._calls -= 1
        if began_at > self._failed_at:
            self._failures = 0

    def on_inconclusive(self) -> None:
        self._calls -= 1

    def on_failure(self, began_at: float, now: float, wait_s_min: float) -> None:
        self._calls -= 1
        self._failures += began_at > self._failed_at
        self._failed_at = now
        self.resume_at = max(self.resume_at, now + max(_BACKOFF.wait_s(self._failures), wait_s_min))


class _Attempt:
    def __init__(self, task: Task, options: RecordSinkOptions, sink: RecordSink) -> None:
        self._task, self._options, self._sink = task, options, sink
        self._lock = threading.Condition()  # guards the attributes below, and the task's status
        self._backoff = _SharedBackoff()
        self._failures: dict[tuple[str, int, int], _Failures] = {}
        self._sent_ahead: dict[tuple[str, int, int], str] = {}  # the error; empty if delivered
        self._delivered_at = -math.inf  # when the latest successful call began
        self._has_handled = False  # since the last commit
        self._reported_at = -math.inf
        self._fatal: Exception | None = None
        self._consumer = task.cluster.consumer(
            *options.topics,
            group=task.connector.group,
            wait_for_topics=True,
            commit="manual",
            on_assigned=self._on_assigned,
            on_revoked=lambda _: self._commit(),
        )

    def run(self) -> None:
        options = self._options
        with self._consumer, ExitStack() as stack:
            stack.callback(self._commit)  # after the workers have stopped
            with self._consumer.running(
                self._handle,
                workers=options.workers,
                order="key" if options.workers > 1 else "partition",
                dead_letters=options.dead_letters,
            ):
                self._watch()

    def _watch(self) -> None:
        """Commit offsets and update the status, while the workers run."""
        task = self._task
        dead_letters, commit_at = task.status.dead_letters, 0.0
        while True:
            if time.monotonic() >= commit_at:
                self._commit()
                commit_at = time.monotonic() + _COMMIT_INTERVAL_S
            if task.stopping.wait(_POLL_S):
                return
            health = self._consumer.health()
            task.status.dead_letters = dead_letters + health.dead_letters
            if self._fatal:
                raise self._fatal
            if health.state == "failed":
                return
            if health.state != "stalled":  # waiting for a Retry-After is no stall
                task.active_at = time.monotonic()
            read = (each for each in health.partitions if self._options.reads(each.topic))
            task.stalls.progress = Progress(dict.fromkeys(read, 0), _STALL_INTERVAL_S)
            with self._lock:
                owned = set(health.partitions)
                waiting = {at: each for at, each in self._failures.items() if at[:2] in owned}
                refusals = {  # the oldest of each topic
                    at[0]: each.refusal
                    for at, each in reversed(waiting.items())
                    if each.refusal and each.refusals >= _REPORTED_REFUSALS
                }
                task.paused_topics = {x: self._refused_state(x, refusals[x]) for x in refusals}
                if not waiting:
                    task.on_idle(health)

    def _refused_state(self, topic: str, refusal: RefusalError) -> TableState:
        problem = f"a record is refused repeatedly, and later ones may wait for it: {refusal}"
        if refusal.attempts is None:
            remedy = "fix the receiver, or set dead_letters and limit attempts"
        elif self._options.dead_letters is None:
            remedy = "fix the receiver, or set dead_letters to continue without the record"
        elif self._task.refusals[topic] >= _GIVEN_UP_MAX:
            remedy = "fix the receiver, or add the status to invalid_statuses"
        elif refusal.needs_delivery:
            remedy = "fix the receiver, or set attempts to continue even if no record is accepted"
        else:
            remedy = f"fix the receiver, or wait for attempt {refusal.attempts}"
        return TableState(topic, "paused", "record_refused", problem, remedy)

    def _commit(self) -> None:
        """Commit the handled records. The consumer repeats a failed commit, and reports why."""
        points = failure_points("commit offsets") if self._has_handled else nullcontext()
        with points, suppress(ClientError):
            self._has_handled = False
            self._consumer.commit(_COMMIT_TIMEOUT_S)

    def _on_assigned(self, partitions: list[TopicPartition]) -> None:
        """Detect gaps. Offsets vanish with their topic, so a topic lists the partitions begun."""
        task, consumer = self._task, self._consumer
        with self._lock:  # another member may have delivered these records
            self._failures = {at: n for at, n in self._failures.items() if at[:2] not in partitions}
            self._sent_ahead = {
                x: y for x, y in self._sent_ahead.items() if x[:2] not in partitions
            }
        topic = checkpoint_topic(task.connector.name)
        ensure_topic(task.admin, topic, partitions=1, config={"cleanup_policy": "compact"})
        keys = {where: _key(where) for where in partitions if self._options.reads(where.topic)}
        begun = begun_partitions(task, partitions)
        offsets = consumer.committed()
        positions = {each: Position(offsets[each]) for each in keys if each in offsets}
        verify_positions(task, positions, may_skip=True)  # a fetch also detects a missing offset
        for where, offset in offsets.items():
            initial_offset = self._options.initial_offset(*where)
            if where in keys and where not in begun and initial_offset not in (None, offset):
                problem = f"differs from the group's offset {offset} in {where}"
                raise ConfigError("initial_position", problem, remedy="remove it, or use `reset`")
        new = [where for where in keys if where not in offsets]
        if lost := [where for where in new if where in begun]:
            raise gap_error(
                task, f"{lost[0]} was re-created, or the group has lost its offset", lost[0]
            )
        if new:
            retained = available_offsets(task.admin, *{where.topic for where in new})
            initial = initial_positions(task, self._options, new)
            for where in new:
                if where in initial:
                    consumer.seek(*where, initial[where].offset)
                elif (available := retained[where]) is not None:
                    consumer.seek(*where, available.start)
            with failure_points("commit start"):
                consumer.commit()
            offsets = consumer.committed()
        if added := [key for where, key in keys.items() if where in offsets and where not in begun]:
            with task.cluster.producer() as producer, failure_points("store coverage"):
                producer.submit_many(topic, [b'{"version":1}'] * len(added), added).result()

    def _handle(self, record: Record) -> None:
        """Raise only `Postpone`, which is silent and has no limit, or `GiveUp`."""
        group = self._task.connector.group
        if not self._options.reads(record.topic) or is_foreign_replay(record, group):
            return
        task, began_at = self._task, self._begin()
        try:
            self._deliver(record)
        except InvalidRecordError as error:
            if (topic := self._options.dead_letters) is None:
                self._fatal = RefusedRecordError(*record[:3], str(error))
                raise Postpone(_POLL_S) from None
            self._finish(record, began_at, delivered=0)
            task.context.warn(f"invalid records of {record.topic} were written to {topic}")
            raise GiveUp(task.describe(error)) from None
        except FatalError as error:
            self._fatal = error
            raise Postpone(_POLL_S) from None
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything
            raise Postpone(self._on_failure(record, began_at, error)) from None
        self._finish(record, began_at, delivered=1)

    def _deliver(self, record: Record) -> None:
        """Call the sink. A record that has used up its attempts is invalid."""
        with self._lock:
            problem, delivered_at = self._sent_ahead.pop(record[:3], None), self._delivered_at
        if problem:  # another attempt could deliver it after its successor
            raise InvalidRecordError(problem)
        if problem is not None:
            return
        try:
            with failure_points("handle"):
                self._sink.handle(record)
        except RefusalError as error:
            if error.needs_dead_letters and self._options.dead_letters is None:
                raise  # an invalid record would stop the sink
            with self._lock:
                failures = self._failures.get(record[:3], _Failures(math.inf))
                count = failures.refusals + 1
                is_outage = self._task.refusals[record.topic] >= _GIVEN_UP_MAX
            if is_outage or count < (error.attempts or math.inf):
                raise
            may_be_outage = error.needs_delivery and delivered_at <= failures.first_at
            if may_be_outage and not self._send_ahead(record, failures):
                raise
            with self._lock:
                self._sent_ahead |= {(*record[:2], x): y for x, y in failures.ahead.items()}
            raise InvalidRecordError(f"{error}, at attempt {count}") from None

    def _send_ahead(self, refused: Record, failures: _Failures) -> bool:
        """Send the next record that waits for a refused one; return whether it was delivered."""
        if len(failures.ahead) >= _GIVEN_UP_MAX or not (other := self._next(refused, failures)):
            return False
        try:
            with failure_points("handle"):
                self._sink.handle(other)
        except (RefusalError, InvalidRecordError) as error:
            failures.ahead[other.offset], failures.ahead_from = str(error), other.offset + 1
            return False
        failures.ahead[other.offset] = ""
        return True

    def _next(self, refused: Record, failures: _Failures) -> Record | None:
        """Find a record that no other worker can send, and that overtakes only refused ones."""
        task, where, by_key = self._task, TopicPartition(*refused[:2]), self._options.workers > 1
        offsets = available_offsets(task.admin, where.topic)[where]
        if not offsets or (by_key and refused.key is None):
            return None
        searched = range(max(failures.ahead_from, refused.offset + 1), offsets.stop)[:_SEARCHED_MAX]
        for batch in task.cluster.read({where: searched}):
            for each in batch.records():
                if (each.key == refused.key or not by_key) and self._is_sent(each):
                    return each
        failures.ahead_from = searched.stop
        return None

    def _is_sent(self, record: Record) -> bool:
        """A record that never reaches the destination proves nothing about it."""
        is_skipped = record.value is None and getattr(self._sink, "skips_tombstones", False)
        return not (is_skipped or is_foreign_replay(record, self._task.connector.group))

    def _begin(self) -> float:
        """Wait only briefly, because a record in progress delays rebalances and the shutdown."""
        deadline = time.monotonic() + 1
        with self._lock:
            while (now := time.monotonic()) < deadline and not self._fatal:
                if self._backoff.begin(now):
                    return now
                resume_at = self._backoff.resume_at
                self._lock.wait((resume_at if now < resume_at < deadline else deadline) - now)
        raise Postpone(_POLL_S)

    def _finish(self, record: Record, began_at: float, delivered: int) -> None:
        with self._lock:
            self._backoff.on_success(began_at)
            self._has_handled = True
            self._task.stalls.reset()  # topics take turns, so a record of any topic is progress
            self._failures.pop(record[:3], None)
            self._task.status.records += delivered
            if delivered and self._is_sent(record):
                self._delivered_at = max(self._delivered_at, began_at)
            refusals = self._task.refusals
            refusals[record.topic] = 0 if delivered else refusals[record.topic] + 1
            self._lock.notify_all()

    def _on_failure(self, record: Record, began_at: float, error: BaseException) -> float:
        """Return the record's own delay, which grows even while other records succeed."""
        task, wait_s = self._task, 0.0
        if isinstance(error, RetryAfter):
            wait_s, error = error.seconds, error.__cause__ or error
        with self._lock:
            task.attempt_at = now = time.monotonic()  # so that the state does not flap
            failures = self._failures.setdefault(record[:3], _Failures(now))
            failures.refusal = error if isinstance(error, RefusalError) else None
            failures.count += 1
            failures.refusals += failures.refusal is not None
            if failures.refusal and self._delivered_at > failures.first_at:
                self._backoff.on_inconclusive()
            else:
                self._backoff.on_failure(began_at, now, wait_s)
            if task.status.state != "retrying" or now > self._reported_at + _REPORT_INTERVAL_S:
                task.on_error(error)
                self._reported_at = now
            self._lock.notify_all()
        return _BACKOFF.wait_s(failures.count)
