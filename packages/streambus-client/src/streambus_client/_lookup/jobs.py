"""The operations that find a job's state, from its result, its dead letter and its record.

The three reads are not atomic, and a job moves on between them. Each read is up to date, and
records only appear, until their retention ends. So these rules give a state that the job really
had during the call:

    1. A result means *done*, whatever else exists.
    2. A record, followed by no letter, means *pending*: the result was missing before both reads.
    3. Every other answer needs a second look for the result. An earlier attempt may have stored one
       just before the letter was written, or the job may have finished and been purged.
    4. A letter stays in its topic when its job runs again. It means *failed* only while the job has
       no later record, and the queue has not taken the failed record up again.
    5. An outcome can expire before its job's record, and some clients store none. So an old record
       counts only until the queue has finished it. That request is too costly for every poll.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from streambus_client._admin.queue_leaders import request_leaders
from streambus_client._admin.queues import fetch_queue
from streambus_client._group.letter_format import parse_letter
from streambus_client._group.result_format import (
    ATTEMPTS_HEADER,
    DURATION_HEADER,
    GROUP_HEADER,
    RETENTION_MARGIN_MS,
    decode_result,
)
from streambus_client._network.controller import request_controller
from streambus_client._network.operations import (
    Pause,
    partition_count,
    refresh_metadata,
    request_leader,
)
from streambus_client._options import wall_clock_ms
from streambus_client.errors import InvalidArgumentError, RequestTimedOutError, error_for
from streambus_client.runtime.denials import suppress_denial
from streambus_protocol import (
    AlterSettingsRequest,
    DescribeQueueRequest,
    ErrorCode,
    ListJobsRequest,
    QueuePartition,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._group.letter_format import DeadLetter
    from streambus_client._network.operations import Operation, Session
    from streambus_client._types import Record

    FindKey = Callable[[str, bytes, int | None, float], Operation[Record | None]]

JobState = Literal["done", "failed", "pending", "unknown"]
_LAYOUT_AGE_S_MAX = 5.0
_PAUSE_S_MIN = 0.001
_PAUSE_S_MAX = 0.5
_LAST_POLL_S = 0.05
_error_of = attrgetter("error", "detail")


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state and outcome of a job in a queue that stores results.

    Attributes:
        state: ``done`` if a result is stored; ``failed`` if the job is a dead letter; ``pending``
            if it waits or runs; ``unknown`` if it was never sent, has expired, or has ended without
            a stored outcome.
        result: the handler's return value, if the job is done; otherwise None.
        error: the type and message of the last exception, if the job has failed; otherwise None.
        attempts: the number of attempts, if the job is done or has failed; otherwise None.
        finished_ms: when the job succeeded or failed, in milliseconds since 1970; None in the other
            states.
        duration_ms: how long the successful attempt took, if the job is done; otherwise None.
    """

    state: JobState
    result: Any = None
    error: str | None = None
    attempts: int | None = None
    finished_ms: int | None = None
    duration_ms: int | None = None


class FoundJob(NamedTuple):
    """A job's state, with its result or its dead letter; or, if it has had neither, its record."""

    state: JobState
    record: Record | None = None

    def status(self) -> JobStatus:
        """Decode the record.

        Raises:
            DecodeError: The result is not JSON.
        """
        if (record := self.record) is None or self.state == "pending":
            return JobStatus(self.state)
        attempts = _number(record, ATTEMPTS_HEADER)
        if self.state == "done":
            duration_ms = _number(record, DURATION_HEADER)
            result = decode_result(record)
            return JobStatus("done", result, None, attempts, record.timestamp_ms, duration_ms)
        letter = parse_letter(record)
        assert letter is not None
        return JobStatus("failed", None, letter.error, attempts, record.timestamp_ms)


class _Layout(NamedTuple):
    """The topics of a queue."""

    queue: str
    jobs: tuple[str, ...]
    results: str
    letters: str
    letter_partition_count: int


class JobFinder:
    """Finds the jobs of one client.

    Args:
        session: The client's session.
        find_key: Finds the latest record of a topic and key, in a partition or by its hash.
    """

    def __init__(self, session: Session, find_key: FindKey) -> None:
        self._session = session
        self._find_key = find_key
        self._layouts: dict[str, tuple[_Layout, float]] = {}  # with the time of the last check

    def wait(self, queue: str, key: bytes, deadline: float) -> Operation[FoundJob]:
        """Poll until a job is not pending. The pauses are a quarter of the time waited so far.

        The job's own record may be large, so only the slowest polls check that it has not expired.

        Raises:
            RequestTimedOutError: The job is still pending at the deadline.
        """
        clock = self._session.clock
        began = clock()
        last_poll_at = deadline - min(_LAST_POLL_S, (deadline - began) / 10)
        job = None
        while (found := (yield from self.find(queue, key, deadline, job))).state == "pending":
            now = clock()
            if now >= last_poll_at:
                yield Pause(max(deadline - now, 0.0))
                name = key.decode(errors="backslashreplace")
                raise RequestTimedOutError(f"job {name!r:.200} of queue {queue!r} is still pending")
            pause_s = min(max((now - began) / 4, _PAUSE_S_MIN), _PAUSE_S_MAX)
            job = found.record if pause_s < _PAUSE_S_MAX else None
            yield Pause(min(pause_s, last_poll_at - now))
        return found

    def find(
        self, queue: str, key: bytes, deadline: float, seen: Record | None = None
    ) -> Operation[FoundJob]:
        """Find a job's state. If its record was just ``seen``, it is not read again.

        Raises:
            InvalidArgumentError: The queue has no results.
        """
        now = self._session.clock()
        known, checked_at = self._layouts.get(queue, (None, now))
        if known is not None and now - checked_at < _LAYOUT_AGE_S_MAX:
            found = yield from self._read(known, key, deadline, seen)
            if found.state != "unknown":  # otherwise the queue may have gained a topic
                return found
        elif known is not None:
            self._layouts[queue] = known, now  # concurrent calls need not check it too
            known = None
        layout = yield from self._fetch_layout(queue, deadline)
        if layout == known:
            return FoundJob("unknown")
        return (yield from self._read(layout, key, deadline))

    def _fetch_layout(self, queue: str, deadline: float) -> Operation[_Layout]:
        session = self._session
        group = yield from fetch_queue(session, queue, deadline)
        if len(group.partitions) < group.partition_count:
            detail = "it reads a topic that you may not see"
            raise error_for(ErrorCode.NOT_ALLOWED, f"queue {queue!r}", detail)
        request = AlterSettingsRequest("group", queue, {}, validate_only=False)
        response = yield from request_controller(
            session, request, f"queue {queue!r}", _error_of, deadline, repeatable=True
        )
        settings = {each.key: each.value for each in response.settings}
        if not (results := settings.get("results")):
            self._layouts.pop(queue, None)
            problem = f"is {queue!r}, which stores no results; pass results= to create_queue"
            raise InvalidArgumentError("queue", problem)
        jobs = tuple(sorted({each.topic for each in group.partitions}))
        letters = settings["dead_letter_topic"]
        session.cluster.prefer_controller()  # another broker may not know a new topic yet
        yield from refresh_metadata(session, [*jobs, results, letters], deadline)
        count = yield from partition_count(session, letters, deadline)
        layout = _Layout(queue, jobs, results, letters, count)
        self._layouts[queue] = layout, session.clock()
        return layout

    def _read(
        self, layout: _Layout, key: bytes, deadline: float, seen: Record | None = None
    ) -> Operation[FoundJob]:
        if result := (yield from self._own(layout, layout.results, key, None, deadline)):
            return FoundJob("done", result)
        job = seen or (yield from self._find_job(layout, key, deadline))
        partition = None if job is None else job.partition % layout.letter_partition_count
        record = yield from self._own(layout, layout.letters, key, partition, deadline)
        letter = None if record is None else parse_letter(record)
        if letter is None and job is not None:
            return FoundJob("pending", job)
        if seen is not None:  # the job may have a later record by now
            return (yield from self._read(layout, key, deadline))
        found = FoundJob("unknown") if letter is None else FoundJob("failed", record)
        if letter and job and (yield from self._runs_again(layout.queue, job, letter, deadline)):
            found = FoundJob("pending")
        result = yield from self._own(layout, layout.results, key, None, deadline)
        return found if result is None else FoundJob("done", result)

    def _find_job(self, layout: _Layout, key: bytes, deadline: float) -> Operation[Record | None]:
        """Find a job's record, unless it is old and finished."""
        for topic in layout.jobs:
            job = yield from self._find_key(topic, key, None, deadline)
            if job is None:
                continue
            is_recent = wall_clock_ms() - job.timestamp_ms < RETENTION_MARGIN_MS
            if is_recent or not (yield from self._is_passed(layout.queue, job, deadline)):
                return job
        return None

    def _is_passed(self, queue: str, job: Record, deadline: float) -> Operation[bool]:
        """Whether the queue has finished all records of a partition up to and including a job."""
        request = DescribeQueueRequest(queue, (QueuePartition(job.topic, job.partition),))
        responses = yield from request_leaders(self._session, request, deadline)
        start_offset: int = responses[-1].partitions[0].start_offset
        return job.offset < start_offset

    def _own(
        self, layout: _Layout, topic: str, key: bytes, partition: int | None, deadline: float
    ) -> Operation[Record | None]:
        """Find a result or a dead letter, unless it belongs to another queue."""
        record = yield from self._find_key(topic, key, partition, deadline)
        group = None if record is None else dict(record.headers).get(GROUP_HEADER)
        return record if group in (None, layout.queue.encode()) else None

    def _runs_again(
        self, queue: str, job: Record, letter: DeadLetter, deadline: float
    ) -> Operation[bool]:
        """Whether a job with a dead letter was sent again, replayed, redriven or reset."""
        if letter.source != job[:2] or letter.offset > job.offset:
            return False
        if letter.offset < job.offset:
            return True
        if (yield from self._is_passed(queue, job, deadline)):
            return False
        with suppress_denial():  # without `read` on the queue, the letter decides
            listing = ListJobsRequest(queue, *letter.source, "dead", job.offset, 1)
            response = yield from request_leader(
                self._session, letter.source, listing, _error_of, deadline, repeatable=True
            )
            return all(each.offset != job.offset for each in response.jobs)
        return False


def _number(record: Record, header: str) -> int | None:
    text = dict(record.headers).get(header) or b""
    return int(text) if text.isdigit() and len(text) < 20 else None
