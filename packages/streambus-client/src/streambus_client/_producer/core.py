"""Logic shared by the blocking and async producers: partitioning, batching and error reporting.

Pure, and not thread-safe: the I/O layers hold their lock around every call.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from streambus_client._arguments import (
    RECORD_OVERHEAD_BYTES,
    check_topic,
    header_bytes,
    validate_bytes,
    validate_column,
    validate_headers,
)
from streambus_client._network.operations import (
    Operation,
    RetryDeadline,
    Session,
    WriteOutcome,
    confirm_missing,
    partition_count,
    refresh_metadata,
    request_any,
)
from streambus_client._options import (
    NO_ACKS_METADATA_AGE_S_MAX,
    REQUEST_OVERHEAD_BYTES,
    ProducerOptions,
)
from streambus_client._producer.accumulator import Accumulator
from streambus_client._producer.batch import PendingBatch, slices
from streambus_client._producer.burst import BURST_RECORDS, Burst, TopicBursts, plain_headers
from streambus_client._producer.idempotence import Sequencer
from streambus_client._producer.outcome import LOST_OUTPUT, Output, combined_error
from streambus_client._producer.partitioners import make_partitioner, supports_fast_path
from streambus_client._producer.sender import Callbacks, ProduceCall, Sender
from streambus_client._tracebacks import shared_copy
from streambus_client._tracing import frame_context
from streambus_client._types import HeadersLike, TopicPartition
from streambus_client.errors import (
    ClientClosedError,
    ClientError,
    InvalidArgumentError,
    OtherProcessError,
    RecordTooLargeError,
    error_for,
    no_partition,
)
from streambus_protocol import (
    FRAME_BYTES_MAX,
    NO_PRODUCER,
    ErrorCode,
    InitProducerIdRequest,
    NamedTuple,
    ProducePartition,
    ProduceRequest,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from streambus_client._arguments import FlatHeaders
    from streambus_client._producer.outcome import Outcome, Submitted

BURST_AFTER = 24
"""The lock-free fast path is worthwhile once a batch gets this many records in about 1 ms."""
_UNOBSERVED_MAX = 100
_new_tuple = tuple.__new__
RECORD_BYTES_MAX = FRAME_BYTES_MAX - REQUEST_OVERHEAD_BYTES


class Run(NamedTuple):
    """Records of one partition that fit a batch.

    Attributes:
        where: the partition.
        keys: the record keys, or None if there are no keys.
        values: the record values.
        size_bytes: the estimated encoded size of the records.
        pinned: whether the caller chose the partition.
        headers: each record's headers, or None if no record has any.
    """

    where: TopicPartition
    keys: Sequence[bytes | None] | None
    values: Sequence[bytes | None]
    size_bytes: int
    pinned: bool = False
    headers: Sequence[FlatHeaders | None] | None = None


_Route = tuple[int, float, dict[int, TopicPartition]]
"""A topic's partition count, the time to refresh its metadata, and the partitions used so far."""


class ProducerCore:
    """Partitioner, accumulator and sender of one producer.

    Args:
        session: the client's session.
        options: the producer's options.
        refresh_share: the fraction of its maximum age at which metadata is due for a refresh.

    Attributes:
        bursts: the lock-free buffers for appending to open batches, by topic; see
            ``_producer.burst``.
        new_sequencer: obtains a sequencer for submitted batches, within a deadline.
    """

    def __init__(
        self, session: Session, options: ProducerOptions, refresh_share: float = 1.0
    ) -> None:
        self._refresh_share = refresh_share
        self.session = session
        session.auto_create_topics = True
        self.options = options
        self.partitioner = make_partitioner(
            options.partitioner, session.options.random, session.cluster.partitioners
        )
        self.accumulator = Accumulator(
            linger_s=options.linger_s,
            batch_bytes_max=options.batch_bytes_max,
            buffer_bytes_max=options.buffer_bytes_max,
            delivery_timeout_s=options.delivery_timeout_s,
            on_closed=self.partitioner.batch_closed,
            on_failed=self._note_failure,
        )
        choose = self.partitioner.partition
        self.sender = Sender(session, self.accumulator, options, choose)
        self.bursts: dict[str, Burst[Any] | TopicBursts[Any]] = {}
        self._routes: dict[str, _Route] = {}
        session.cluster.on_change.append(self._routes.clear)
        self._topics_to_refresh: set[str] = set()
        self._unobserved: list[tuple[Outcome, int]] = []  # with the number of submitted records
        self._age_s_max = session.options.metadata_age_s_max
        if options.acks == 0:
            self._age_s_max = min(self._age_s_max, NO_ACKS_METADATA_AGE_S_MAX)
        self.ack_timeout_ms = int(session.options.request_timeout_s * 1000)
        self.new_sequencer: Callable[[float, float], Operation[Sequencer]] = partial(
            new_sequencer, session
        )

    def get_sequencer(self, deadline: float, attempt_s_min: float) -> Operation[None]:
        """Obtain a producer id and its sequencer for the sender; timeouts as in `request_any`.

        This operation installs the sequencer itself instead of returning it, because a different
        transaction may be open by the time the caller resumes.
        """
        sequencer = yield from self.new_sequencer(deadline, attempt_s_min)
        if sequencer.flags or not self.sender.can_assign_sequence:  # another thread may be faster
            self.sender.sequencer = sequencer

    def init_producer_id(self) -> Operation[Callbacks]:
        """Try briefly to get the id that due batches wait for; a failure delays or fails them."""
        try:
            yield from self.get_sequencer(*self.sender.lookup_timeouts(self.session.clock()))
        except ClientError as error:
            return self.sender.sequencer_failed(error, self.session.clock())
        return []

    def pop_topics_to_look_up(self, now: float) -> list[str]:
        """The topics that need `find_leaders`: a due batch has no leader, or a refresh is due."""
        topics = sorted({*self.sender.topics_without_leader(now), *self._topics_to_refresh})
        self._topics_to_refresh.clear()
        return topics

    def refresh_if_due(self, topic: str) -> None:
        """Have old metadata refreshed in the background; batches wait only if it has expired."""
        cluster, now = self.session.cluster, self.session.clock()
        route = cluster.topics.get(topic)
        if route and not route.stale and now > self.refresh_at(topic):
            if now > self.fresh_until(topic):
                cluster.mark_stale(topic)
            elif not route.is_refreshing:
                route.is_refreshing = True
                self._topics_to_refresh.add(topic)
                self.sender.wakeups.wake_all()

    def find_leaders(self, topics: list[str]) -> Operation[Callbacks]:
        """Like `init_producer_id`, for the metadata of topics."""
        session, sender = self.session, self.sender
        try:
            yield from refresh_metadata(session, topics, *sender.lookup_timeouts(session.clock()))
        except ClientError as error:
            return sender.on_metadata_result(topics, error, session.clock())
        return sender.on_metadata_result(topics, None, session.clock())

    def request(self, call: ProduceCall) -> ProduceRequest:
        """Build the request for encoded batches, and set its trace context. Needs no lock."""
        if self.options.tracing:
            frame_context.set(next((b.trace_context for b in call.batches if b.trace_context), b""))
        partitions = []
        for batch in call.batches:
            fields = batch.topic, batch.partition, batch.encoded
            partitions.append(_new_tuple(ProducePartition, fields))
        timeout_ms = min(self.ack_timeout_ms, call.timeout_ms_max)
        return _new_tuple(ProduceRequest, (self.options.acks, timeout_ms, tuple(partitions)))

    def fresh_until(self, topic: str) -> float:
        """When a topic's metadata expires, in seconds; infinite if none is cached."""
        cluster = self.session.cluster
        route = cluster.topics.get(topic)
        return math.inf if route is None else route.fetched_at + cluster.age_s_max(self._age_s_max)

    def refresh_at(self, topic: str) -> float:
        """When to refresh a topic's metadata, in seconds; infinite if none is cached."""
        cluster = self.session.cluster
        route = cluster.topics.get(topic)
        age_s = cluster.age_s_max(self._age_s_max) * self._refresh_share
        return math.inf if route is None else route.fetched_at + age_s

    def cached_partition_count(self, topic: str, partition: int | None) -> int:
        """A topic's partition count; 0 if its metadata has expired or lacks the named partition."""
        count, refresh_at, _ = self._routes.get(topic) or self._route(topic)
        now = self.session.clock()
        is_fresh = now <= refresh_at or now <= self.fresh_until(topic)
        return count if (partition or 0) < count and is_fresh else 0

    def _route(self, topic: str) -> _Route:
        count = self.session.cluster.partition_count(topic) or 0
        route: _Route = count, self.refresh_at(topic), {}
        if count:
            self._routes[topic] = route
        return route

    def submit(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
        size_bytes: int,
        count: int,
        has_waited: bool = False,
        chosen: int | None = None,
    ) -> tuple[PendingBatch, int] | None:
        """Choose a validated record's partition, and append the record to that partition's batch.

        ``count`` is the partition count that the caller has looked up; 0 uses the cached count.
        ``has_waited`` is as for ``Accumulator.has_room``. ``chosen`` is the result of a user's
        partitioner, which the caller has called without the lock.

        Returns:
            The batch, and the record's index in the batch. None if the caller must first look up
            the partition count and wait for room in the buffer.

        Raises:
            PartitionNotFoundError: an explicit partition does not exist.
        """
        clock, accumulator = self.session.clock, self.accumulator
        now = clock()
        cached_count, refresh_at, partitions = self._routes.get(topic) or self._route(topic)
        if not count:
            count = cached_count
            if now > refresh_at or (partition or 0) >= count:
                return None
        if not accumulator.has_room(size_bytes, has_waited):
            return None
        if partition is None:
            number = self.partitioner.partition(topic, key, count) if chosen is None else chosen
        elif partition < count:
            number = partition
        else:
            raise no_partition(TopicPartition(topic, partition), count)
        where = partitions.get(number) or partitions.setdefault(
            number, TopicPartition(topic, number)
        )
        added = accumulator.append(where, key, value, headers, timestamp_ms, size_bytes, now)
        batch, index = added
        if partition is not None:
            batch.pin(index, 1)
        if index == 0 or batch.closed:
            self.sender.schedule(where)
        return added

    def choose_partition(
        self, topic: str, key: bytes | None, partition: int | None, count: int
    ) -> TopicPartition:
        """Choose the partition of a ``send`` or a run; a sticky partitioner then moves on.

        Raises:
            PartitionNotFoundError: an explicit partition does not exist.
        """
        if partition is None:
            partition = self.partitioner.partition(topic, key, count)
            self.partitioner.batch_closed(topic, partition)
        elif not 0 <= partition < count:
            raise no_partition(TopicPartition(topic, partition), count)
        return _new_tuple(TopicPartition, (topic, partition))

    def open_burst(
        self,
        batch: PendingBatch,
        first: Submitted,
        key: bytes | None,
        end_of: Callable[[int], float],
        clock: Callable[[], float],
        lock: AbstractContextManager[Any],
    ) -> None:
        """Open the fast path for the next records, if they arrive quickly enough.

        Args:
            batch: the batch of the record just added; it has over `BURST_AFTER` records.
            first: that record's future.
            key: that record's key.
            end_of: maps a timestamp to the ``clock`` time at which its millisecond ends.
            clock: returns the monotonic time, in seconds.
            lock: the client's lock.
        """
        deltas = batch.timestamp_deltas
        if deltas is not None and deltas[-1] - deltas[-BURST_AFTER] > 1:
            return
        topic = batch.topic
        count = self.session.cluster.partition_count(topic) or 0
        if not supports_fast_path(self.options.partitioner, key, count):
            return
        usual_bytes = BURST_RECORDS * batch.size_bytes // batch.count
        bytes_max = min(self.accumulator.burst_room(batch), usual_bytes)
        if bytes_max <= 0:
            return
        _, _, timestamp_ms, _ = first._origin
        until = end_of(timestamp_ms)
        burst = Burst(
            first, start=batch.count, until=until, clock=clock, bytes_max=bytes_max, lock=lock
        )
        if batch.burst is not None or batch.count != burst.start or batch.closed or batch.adding:
            return  # a signal handler has submitted meanwhile
        batch.burst = burst
        if count == 1:
            self.bursts[topic] = burst
            return
        bursts = self.bursts.get(topic)
        if not isinstance(bursts, TopicBursts) or bursts.count != count:
            choose = partial(self.partitioner.partition, topic)
            bursts = self.bursts[topic] = TopicBursts(choose, count)
        bursts.keyed[batch.partition] = burst
        if key is None:
            bursts.keyless = burst

    def extend(self, run: Run, timestamp_ms: int) -> tuple[PendingBatch, int]:
        """Add several records to one partition; the caller has waited for buffer space."""
        now = self.session.clock()
        batch, index = self.accumulator.extend(
            run.where, run.keys, run.values, timestamp_ms, run.size_bytes, now, run.headers
        )
        if run.pinned:
            batch.pin(index, len(run.values))
        if index == 0 or batch.closed:
            self.sender.schedule(run.where)
        return batch, index

    def split_into_runs(
        self,
        topic: str,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        partition: int | None,
        count: int,
        headers: Sequence[FlatHeaders | None] | None = None,
    ) -> list[Run]:
        """Assign records to partitions, and split them into runs that each fit one batch.

        If there are no keys, each run is assigned to a partition as a whole, with no per-record
        work.

        Raises:
            RecordTooLargeError: a record exceeds the request size limit.
            PartitionNotFoundError: an explicit partition does not exist.
        """
        runs, batch_bytes_max = [], self.accumulator.batch_limit(topic)
        groups: dict[int | None, Any] = {partition: (keys, values, headers)}
        if partition is None and count > 1 and keys is not None:
            choose, remaining_headers = self.partitioner.partition, iter(headers or ())
            groups = defaultdict(lambda: ([], [], None if headers is None else []))
            for key, value in zip(keys, values, strict=True):
                group = groups[choose(topic, key, count)]
                group[0].append(key)
                group[1].append(value)
                if headers is not None:
                    group[2].append(next(remaining_headers))
        pinned = partition is not None
        for number, (own_keys, column, own_headers) in groups.items():
            for start, stop, size_bytes in slices(column, own_keys, batch_bytes_max, own_headers):
                where = self.choose_partition(topic, None, number, count)
                if size_bytes > RECORD_BYTES_MAX:
                    raise too_large(topic, size_bytes)
                part, flat = (each and each[start:stop] for each in (own_keys, own_headers))
                runs.append(Run(where, part, column[start:stop], size_bytes, pinned, flat))
        return runs

    def pop_unobserved(self) -> tuple[int, Exception | None]:
        """Return and clear the failures that the application has not retrieved from any future.

        The result gives the number of failed records and the cause.
        """
        failed = [(outcome, count) for outcome, count in self._unobserved if not outcome.observed]
        self._unobserved.clear()
        for outcome, _ in failed:
            outcome.observed = True
        error = combined_error([outcome.error for outcome, _ in failed])
        return sum(count for _, count in failed), error

    def raise_unobserved(self) -> None:
        """Raise, once, the first failure that was not retrieved from any future."""
        _, error = self.pop_unobserved()
        if error is not None:
            raise shared_copy(error)

    def abandon(self, error: ClientError) -> list[Callable[[], None]]:
        """Fail all incomplete batches, for a hard close. Returns callbacks."""
        callbacks: list[Callable[[], None]] = []
        for batch in self.accumulator.drain():
            was_sent = batch.in_flight or batch.maybe_written
            callbacks += batch.outcome.fail(error._with_outcome(maybe_written=was_sent))
        self.sender.clear_in_flight()
        return callbacks

    def close(self) -> list[Callable[[], None]]:
        """Abandon the pending records of a closed producer, and log it. Returns callbacks."""
        left = sum(batch.submitted for batch in self.accumulator.pending())
        if left:
            self.session.warn(
                f"the producer was closed before {left} submitted record(s) were acknowledged; "
                "they may be lost"
            )
        closed = ClientClosedError("the producer was closed before the record was acknowledged")
        callbacks = self.abandon(closed)
        self.bursts.clear()
        return callbacks

    def discard_after_fork(self) -> None:
        """In a forked child, fail the futures of the parent's records. No callback runs."""
        for batch in self.accumulator.drain():
            if not batch.outcome.done:
                batch.outcome.fail(
                    OtherProcessError(
                        "the record was submitted before the fork: the parent process sends it"
                    )._with_outcome(maybe_written=True)
                )

    def _note_failure(self, batch: PendingBatch) -> None:
        if batch.sends:  # their callers get their errors
            submitted = (index for index in range(batch.count) if index not in batch.sends)
            if (error := next(filter(None, map(batch.outcome.error_of, submitted)), None)) is None:
                return
            batch.outcome.error = error
        output = batch.output or Output()
        if not output.is_finished:
            output.failed = output.failed or WeakSet()
            output.failed.add(batch.outcome)
        elif not (batch.outcome.observed or isinstance(batch.outcome.error, OtherProcessError)):
            self.session.warn(f"{LOST_OUTPUT}: {batch.outcome.error}")
        if len(self._unobserved) >= _UNOBSERVED_MAX:
            self._unobserved = [each for each in self._unobserved if not each[0].observed]
        has_room = len(self._unobserved) < _UNOBSERVED_MAX
        if not batch.outcome.observed and (has_room or batch.maybe_written):
            # One more is kept beyond the limit, so that ``flush`` reports an unknown outcome.
            self._unobserved[_UNOBSERVED_MAX:] = [(batch.outcome, batch.submitted)]


def resolve_partition_count(
    session: Session, topic: str, partition: int | None, deadline: float
) -> Operation[int]:
    """Return the partition count; refresh metadata if ``partition`` is not in the cache."""
    known = session.cluster.partition_count(topic)
    if partition is not None and partition >= (known or 0):
        yield from refresh_metadata(session, [topic], deadline)
        yield from confirm_missing(session, [TopicPartition(topic, partition)], deadline)
    return (yield from partition_count(session, topic, deadline))


def validate_record(
    topic: str, value: bytes | None, key: bytes | None, headers: HeadersLike | None
) -> tuple[bytes | None, bytes | None, int, FlatHeaders | None]:
    """Validate one record, and copy the parts that the caller could change.

    Returns:
        The value, the key, the record's estimated encoded size in bytes, and the headers.

    Raises:
        InvalidArgumentError: topic, value, key or headers are of a wrong type.
        RecordTooLargeError: the record exceeds the request size limit.
    """
    if type(topic) is not str or not topic:
        check_topic(topic)  # hot path: call only if the topic is invalid
    if type(value) is bytes:
        size_bytes = RECORD_OVERHEAD_BYTES + len(value)
    elif value is None:
        size_bytes = RECORD_OVERHEAD_BYTES
    else:
        value = validate_bytes("value", value)
        size_bytes = RECORD_OVERHEAD_BYTES + len(value)
    if key is not None:
        if type(key) is not bytes:
            key = validate_bytes("key", key)
        size_bytes += len(key)
    flat = None
    if headers:
        flat, headers_bytes = plain_headers(headers)
        if flat is None:
            flat = validate_headers(headers)
            headers_bytes = header_bytes(flat)
        size_bytes += headers_bytes
    if size_bytes > RECORD_BYTES_MAX:
        raise too_large(topic, size_bytes)
    return value, key, size_bytes, flat


def validate_columns(
    topic: str, values: Sequence[bytes | None], keys: Sequence[bytes | None] | None
) -> tuple[Sequence[bytes | None], Sequence[bytes | None] | None]:
    """Validate a bulk send's values and keys, and return copies of both.

    Raises:
        InvalidArgumentError: an argument or element has the wrong type, or the numbers of keys and
            values differ.
    """
    check_topic(topic)
    taken_values = validate_column("values", values)
    if keys is None:
        return taken_values, None
    taken_keys = validate_column("keys", keys, takes_str=True)
    if len(taken_keys) != len(taken_values):
        raise InvalidArgumentError(
            "keys", f"has {len(taken_keys)} entries for {len(taken_values)} values"
        )
    return taken_values, taken_keys


def too_large(topic: str, size_bytes: int) -> RecordTooLargeError:
    """The error for a record that exceeds the request size limit."""
    return RecordTooLargeError(
        ErrorCode.MESSAGE_TOO_LARGE,
        f"topic {topic!r}",
        f"a record of about {size_bytes} bytes exceeds the request limit of {FRAME_BYTES_MAX}; "
        "split it, or store it elsewhere and send a reference",
    )


def new_sequencer(
    session: Session, deadline: float, attempt_s_min: float = 0.0, *, may_reuse: bool = True
) -> Operation[Sequencer]:
    """Request a producer id from the cluster; the timeouts are as in `request_any`.

    With ``may_reuse``, the id may be that of a closed producer, with a higher epoch.

    Raises:
        ClientError: no broker assigned an id before the deadline, or the request failed with a
            non-retriable error.
    """
    request = InitProducerIdRequest(NO_PRODUCER.producer_id, NO_PRODUCER.producer_epoch, may_reuse)
    with WriteOutcome(), RetryDeadline(session, "a producer id", deadline) as retry:
        while True:
            response, address = yield from request_any(session, request, deadline, attempt_s_min)
            if not response.error:
                sequencer = Sequencer(response.producer_id, response.producer_epoch)
                sequencer.release_to = address if response.wants_release else None
                return sequencer
            failure = error_for(response.error, "a producer id", response.detail or "")
            if not failure.retriable:
                raise failure
            yield from retry.pause(failure)
