"""A consumer's read state: positions, fetch requests, and the records that wait to be taken.

Rules:
    1. Pure, and not thread-safe.
    2. A partition's *position* is the offset of the caller's next record. Its *fetch offset* is
       where the next request starts. The fetched batches lie between them.
    3. A seek, a new assignment, or a reset begins a new *generation* of the partition: responses to
       requests of an older one are dropped.
    4. A broker responds to a fetch within ``fetch_wait_ms``. An overdue broker may be paused or
       partitioned. The consumer asks other brokers for the leader, and abandons the fetch if the
       leader has changed (``has_moved``). Otherwise it keeps waiting for the response.
    5. A partition is read from its leader, or from the preferred replica (``read_replica``). One
       request per broker is in flight at a time. Paused partitions are not fetched. Their buffered
       records stay, and take no room from other partitions.
    6. A fetch names the leader epoch in which its offset was read. A later leader refuses it once,
       and says whether the log has lost records since (KIP-320: consumers detect truncation).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_client._consumer.fetch_buffer import CONTROL, FetchBuffer
from streambus_client._consumer.partition_reader import PartitionReader
from streambus_client._consumer.read_replica import ReadReplica
from streambus_client._network.metadata import NO_NODE, OUTDATED_CODES
from streambus_client._network.operations import OVERDUE_S, connect_timeout_s, response_timeout_s
from streambus_client._types import Record
from streambus_client.errors import (
    BrokerError,
    ClientError,
    OffsetOutOfRangeError,
    PartitionNotFoundError,
    ProtocolViolationError,
    TopicNotFoundError,
    error_for,
)
from streambus_protocol import (
    ErrorCode,
    FetchedPartition,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    iterate_batches,
    read_lone_record,
)
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from streambus_client._backoff import Backoff
    from streambus_client._network.operations import Session
    from streambus_client._options import ConsumerOptions, Start
    from streambus_client._types import TopicPartition

REMINDER_S = 60.0
"""How often a missing topic is reported to a caller that reads other topics."""

_new_tuple = tuple.__new__


@dataclass(frozen=True, slots=True)
class FetchCall:
    """A fetch request to one broker, with its partitions and their generations."""

    node_id: int
    request: FetchRequest
    readers: tuple[tuple[PartitionReader, int], ...]


class TopicFailure:
    """A topic whose metadata is unavailable.

    Attributes:
        backoff: the growing delay between metadata requests.
        until: the earliest time for the next request, in seconds.
        reported_until: the earliest time to report the error again, in seconds.
    """

    __slots__ = ("backoff", "reported_until", "until")

    def __init__(self, backoff: Backoff) -> None:
        self.backoff = backoff
        self.until = self.reported_until = 0.0


class Fetcher(FetchBuffer):
    """All assigned partitions of one consumer.

    Args:
        session: for the cluster and the backoff.
        options: the consumer's options.
    """

    def __init__(self, session: Session, options: ConsumerOptions) -> None:
        super().__init__()
        self._session = session
        self._options = options
        self.overdue_s = options.fetch_wait_ms / 1000 + OVERDUE_S  # measured from the send
        self._busy: dict[int, FetchCall] = {}  # the latest fetch, by broker
        self._node_blocked_until: dict[int, float] = {}
        self._node_backoffs: dict[int, Backoff] = {}
        self._failures: dict[str, TopicFailure] = {}
        self._place_s = session.options.metadata_age_s_max
        self._no_backoff = True  # nothing is backing off
        self.in_group = False  # then the coordinator reports missing topics and partitions
        self.set_back: list[TopicPartition] = []  # for the group: were beyond their log's end
        self.changes = 0  # counts assignments and seeks

    def assign(self, partitions: Iterable[TopicPartition], start: Start) -> None:
        """Read these partitions and no others; retained partitions keep position and buffer."""
        self.end_run()
        self.changes += 1
        wanted = dict.fromkeys(partitions)
        for gone in [where for where in self._readers if where not in wanted]:
            self._readers.pop(gone)._drop()
        for where in wanted:
            if where not in self._readers:
                backoff, place = self._session.backoff(), ReadReplica(self._session.slow_backoff())
                self._readers[where] = PartitionReader(where, start, backoff, place)
        self._turn = deque(self._readers.values())
        if self.in_group:
            for topic in self._failures.keys() - {where.topic for where in wanted}:
                self.topic_is_well(topic)

    def rewind(self, reader: PartitionReader, offset: int) -> None:
        """Read a partition again from an offset; ``recover`` does not undo that."""
        self.undo = [each for each in self.undo if each[0] is not reader]
        reader.go_back(offset)
        self.changes += 1

    def go_on_from(self, other: Fetcher) -> None:
        """Read the partitions of another fetcher, from its positions."""
        self.assign(other.readers, self._options.start)
        for where, reader in other.readers.items():
            mine = self._readers[where]
            mine.paused = reader.paused
            if reader.start is None:
                mine.begin(reader.position)
            else:
                mine.begin_at(reader.start)

    def recover(self) -> None:
        """Rewind to the last delivered positions after an interrupted call."""
        for reader, position in reversed(self.undo):
            reader.position = position
        self._open = None
        self._busy.clear()
        self._turn = deque(self._readers.values())
        for reader in self._turn:
            if reader.start is None:
                reader.go_back(reader.position)
            else:
                reader.begin_at(reader.start)
        self.changes += 1

    def positions(self) -> dict[TopicPartition, int]:
        """For each partition whose start is known the offset of the caller's next record."""
        return {
            where: reader.position
            for where, reader in self._readers.items()
            if reader.start is None
        }

    def leader_epoch(self, where: TopicPartition) -> int:
        """The leader epoch of the log that a partition's position refers to; -1 for unknown."""
        reader, newest = self._readers.get(where), self._session.cluster.leader_epoch(where)
        return (
            newest
            if reader is None or reader.leader_epoch < 0
            else min(newest, reader.leader_epoch)
        )

    def unresolved(self, now: float) -> list[PartitionReader]:
        """Partitions whose start is not an offset yet."""
        return [
            reader
            for reader in self._readers.values()
            if reader.start is not None and reader.blocked_until <= now
        ]

    # --- Requests ---------------------------------------------------------------------------------

    def topics_without_leader(self, now: float) -> list[str]:
        """Topics that need metadata before their partitions can be fetched."""
        cluster = self._session.cluster
        return sorted(
            {
                reader.where.topic
                for reader in self._readers.values()
                if reader.blocked_until <= now and cluster.leader(reader.where) is None
            }
        )

    def plan(self, now: float, calls: list[FetchCall] | None = None) -> list[FetchCall]:
        """Build the fetch requests that are due and not yet in flight.

        Args:
            now: the current time, in seconds.
            calls: receives each request as it is built, so that an interrupted caller still has
                them.
        """
        calls = [] if calls is None else calls
        wanted: dict[int, list[PartitionReader]] = {}
        held = 0
        for reader in self._turn:
            if not reader.paused:
                held += reader.buffered_bytes
        if held >= max(self._options.prefetch_bytes_max, 1):
            return calls
        for reader in self._turn:
            if not self._requestable(reader, now):
                continue
            node = self.node_for(reader, now)
            if node is None or node in self._busy or self._node_blocked_until.get(node, 0.0) > now:
                continue
            readers = wanted.setdefault(node, [])
            if readers and (
                readers[0].place.keeps_to_leader(now) != reader.place.keeps_to_leader(now)
            ):
                continue  # a request has one rack setting; this partition goes first next
            readers.append(reader)
        self._turn.rotate(-1)
        try:
            for node, readers in wanted.items():
                calls.append(self._call(node, readers, now))
        except BaseException:  # raised by a signal handler: these will never be sent
            for node, readers in wanted.items():
                self._busy.pop(node, None)
                for reader in readers:
                    reader.under_way = False
            raise
        return calls

    def node_for(self, reader: PartitionReader, now: float) -> int | None:
        """The broker to fetch this partition from; None if its leader is unknown."""
        cluster = self._session.cluster
        leader = cluster.leader(reader.where)
        if leader is None or reader.place.replica == NO_NODE:
            return leader
        return reader.place.choose(leader, cluster.leader_epoch(reader.where), now)

    def connect_timeout_s(self, node: int) -> float:
        """The connect timeout, after which the consumer may try other brokers and retry."""
        backoff = self._node_backoffs.get(node)
        wait_limit_s = connect_timeout_s(0 if backoff is None else backoff.failures)
        return min(self._session.options.connect_timeout_s, wait_limit_s)

    def wait_limit_s(self, node: int) -> float:
        """The idle timeout for a fetch response; retrying a fetch is cheap."""
        backoff = self._node_backoffs.get(node)
        failures = 0 if backoff is None else backoff.failures
        timeout_s = response_timeout_s(self._session.options, failures, repeatable=True)
        return self._options.fetch_wait_ms / 1000 + timeout_s

    def has_moved(self, call: FetchCall, now: float) -> bool:
        """Whether any partition of a call must now be fetched from another broker."""
        if call.node_id not in self._session.cluster.brokers:
            return True
        return any(
            self.node_for(reader, now) not in (call.node_id, None)
            for reader, generation in call.readers
            if reader.generation == generation
        )

    def lone_reader(self) -> PartitionReader | None:
        """The only assigned partition, if it can be fetched immediately; otherwise None."""
        if len(self._turn) != 1 or not self._no_backoff or self._busy or self._open is not None:
            return None
        reader = self._turn[0]
        if reader.start is not None or reader.paused or reader.under_way or reader.batches:
            return None
        return reader

    def is_at_the_end(self) -> bool:
        """Whether one partition is assigned, and its last response reached the high watermark."""
        turn = self._turn
        return len(turn) == 1 and turn[0].fetch_offset >= turn[0].high_watermark >= 0

    def began(self, reader: PartitionReader, node: int, now: float) -> FetchCall:
        """Record that a single-partition fetch is in flight."""
        return self._call(node, [reader], now)

    def took(self, reader: PartitionReader, high_watermark: int, batches: bytes) -> None:
        """Process the response for a single partition."""
        if reader.leader_epoch < 0:
            reader.leader_epoch = self.leader_epoch(reader.where)
        reader.high_watermark = high_watermark
        if batches:
            self._keep(reader, batches)

    def took_one(
        self, reader: PartitionReader, high_watermark: int, batches: bytes
    ) -> Record | None:
        """Like ``took``, but deliver a single plain record directly, without buffering."""
        record = read_lone_record(batches)
        if record is None or record[0] < reader.fetch_offset:
            self.took(reader, high_watermark, batches)
            return None
        offset, timestamp_ms, key, value = record
        if reader.leader_epoch < 0:
            reader.leader_epoch = self.leader_epoch(reader.where)
        reader.high_watermark = high_watermark
        self.undo.append((reader, reader.position))
        reader.position = reader.fetch_offset = offset + 1
        topic, partition = reader.where
        taken: Record = _new_tuple(Record, (topic, partition, offset, timestamp_ms, key, value, ()))
        return taken

    def next_due(self, now: float) -> float | None:
        """When to retry a failed partition or broker; None if none waits."""
        if self._no_backoff:
            return None
        times = [reader.blocked_until for reader in self._readers.values() if not reader.paused]
        times += self._node_blocked_until.values()
        times += [failure.until for failure in self._failures.values()]
        due = min((time for time in times if time > now), default=None)
        self._no_backoff = due is None
        return due

    def _requestable(self, reader: PartitionReader, now: float) -> bool:
        return (
            reader.start is None
            and not reader.paused
            and not reader.under_way
            and reader.blocked_until <= now
        )

    def request(self, readers: list[PartitionReader], now: float) -> FetchRequest:
        """Build a request for these partitions at their fetch offsets."""
        options = self._options
        rack = options.client_rack
        if rack is not None and readers[0].place.keeps_to_leader(now):
            rack = None
        requested = tuple(
            FetchPartition(
                reader.where.topic,
                reader.where.partition,
                reader.fetch_offset,
                self.leader_epoch(reader.where),
                options.partition_bytes_max,
            )
            for reader in readers
        )
        return FetchRequest(
            options.fetch_wait_ms,
            options.fetch_bytes_min,
            options.fetch_bytes_max,
            requested,
            rack,
            options.committed,
        )

    def _call(self, node: int, readers: list[PartitionReader], now: float) -> FetchCall:
        request = self.request(readers, now)
        requested = tuple((reader, reader.generation) for reader in readers)
        call = self._busy[node] = FetchCall(node, request, requested)
        for reader in readers:
            reader.under_way = True
        return call

    def lost(self, known: Container[int]) -> list[FetchCall]:
        """Return the fetches to brokers outside ``known``, which a signal handler interrupted."""
        return [call for node, call in self._busy.items() if node not in known]

    # --- Answers ----------------------------------------------------------------------------------

    def answered(self, call: FetchCall, response: FetchResponse, now: float) -> None:
        """Process a broker's response."""
        self._busy.pop(call.node_id, None)
        if self._node_backoffs.pop(call.node_id, None) is not None:
            self._session.waits.over(f"records of broker {call.node_id}")
        if response.throttle_ms:  # over the user's quota: the broker says how long to wait
            self._node_blocked_until[call.node_id] = now + response.throttle_ms / 1000
            self._no_backoff = False
        if len(response.partitions) != len(call.readers):
            violation = ProtocolViolationError(
                "a fetch response does not match the requested partitions"
            )
            self.failed(call, violation, now)
            return
        rows = zip(call.readers, call.request.partitions, response.partitions, strict=True)
        for (reader, generation), requested, result in rows:
            if reader.generation != generation:
                continue
            reader.under_way = False
            is_fenced = result.error == ErrorCode.FENCED_LEADER_EPOCH
            if is_fenced and self._validate(reader, result.next_offset, now):
                continue
            if result.error != ErrorCode.NONE:
                if reader.place.replica == call.node_id:
                    self._leave(reader, result.error, now)
                else:
                    self._refused(reader, result, now)
                continue
            reader.leader_epoch = requested.leader_epoch
            reader.backoff.succeeded()
            reader.place.served()
            reader.high_watermark = result.high_watermark
            if result.preferred_read_replica not in (NO_NODE, call.node_id):
                self._send_on(reader, result.preferred_read_replica, now)
            if result.batches:
                self._keep(reader, result.batches)
            if result.next_offset > reader.fetch_offset:  # the response is incomplete
                reader.fetch_offset = result.next_offset
                if not reader.batches and (self._open is None or self._open[0] is not reader):
                    reader.position = result.next_offset

    def failed(self, call: FetchCall, error: ClientError, now: float) -> None:
        """Handle a failed request: its partitions are fetched again after a backoff."""
        self._busy.pop(call.node_id, None)
        backoff = self._node_backoffs.setdefault(call.node_id, self._session.backoff())
        self._node_blocked_until[call.node_id] = now + backoff.next_wait_s()
        self._session.waits.note(f"records of broker {call.node_id}", error)
        self._no_backoff = False
        for reader, generation in call.readers:
            if reader.generation != generation:
                continue
            reader.under_way = False
            if reader.place.replica == call.node_id:
                self._leave(reader, ErrorCode.NONE, now)  # the leader may be healthy
            else:
                self._session.cluster.mark_stale(reader.where.topic)
        if not error.retriable:
            self._failure = error

    def metadata_failed(self, topics: Iterable[str], error: ClientError, now: float) -> None:
        """Handle a metadata failure: retry after a backoff, and report the error.

        The other topics are read meanwhile. So the failure is reported when it begins, and then
        once per `REMINDER_S`. It is always reported if there is nothing else to read.
        """
        self._no_backoff = False
        for topic in topics:
            failure = self._failures.get(topic)
            if failure is None:
                failure = self._failures[topic] = TopicFailure(self._session.backoff())
            failure.until = now + failure.backoff.next_wait_s()
            self._session.waits.note(f"topic {topic!r}", error)
            readers = [reader for reader in self._readers.values() if reader.where.topic == topic]
            for reader in readers:
                reader.blocked_until = failure.until
            if self.in_group and isinstance(error, TopicNotFoundError | PartitionNotFoundError):
                continue
            if not error.retriable and (
                now >= failure.reported_until or not self._reads_beside(topic)
            ):
                failure.reported_until = now + REMINDER_S
                self._failure = error

    def note_offline(self, topic: str) -> None:
        """Record each position's current leader epoch, because an unclean election may follow."""
        for where, reader in self._readers.items():
            if where.topic == topic and reader.start is None:
                reader.leader_epoch = self.leader_epoch(where)

    def topic_is_well(self, topic: str) -> None:
        """Clear a topic's failure state: it has metadata, and every partition has a leader."""
        if self._failures.pop(topic, None) is not None:
            self._session.waits.over(f"topic {topic!r}")

    def is_backing_off(self, topic: str, now: float) -> bool:
        """Whether metadata requests for this topic are backing off."""
        failure = self._failures.get(topic)
        return failure is not None and now < failure.until

    def _reads_beside(self, topic: str) -> bool:
        return any(
            reader.where.topic != topic and reader.where.topic not in self._failures
            for reader in self._readers.values()
        )

    def _send_on(self, reader: PartitionReader, replica: int, now: float) -> None:
        """Switch a partition to the leader's preferred read replica."""
        cluster = self._session.cluster
        cluster.changes += 1
        if replica in cluster.brokers:
            epoch, lasts_s = cluster.leader_epoch(reader.where), self._place_s
            reader.place.prefer(replica, epoch, now, lasts_s)
        else:  # the broker is newer than the cached metadata
            cluster.mark_stale(reader.where.topic)
            reader.place.failed(now)

    def _leave(self, reader: PartitionReader, code: int, now: float) -> None:
        """Fall back to the leader after the preferred read replica failed."""
        cluster = self._session.cluster
        cluster.changes += 1
        reader.place.failed(now)
        if code == ErrorCode.FENCED_LEADER_EPOCH:
            cluster.mark_stale(reader.where.topic)

    def _keep(self, reader: PartitionReader, data: bytes) -> None:
        try:
            for header, view in iterate_batches(data):
                if header.next_offset <= reader.fetch_offset:
                    continue
                reader.fetch_offset = header.next_offset
                if header.flags & CONTROL and not reader.batches and self._open is None:
                    reader.position = header.next_offset  # no earlier record is buffered
                    continue
                reader.batches.append(view)
                reader.buffered_bytes += len(view)
        except BatchError as error:
            self._failure = ProtocolViolationError(f"{reader.where}: {error}")
            self._failure.__cause__ = error

    def _validate(self, reader: PartitionReader, lost_from: int, now: float) -> bool:
        """Validate a position against a newer leader epoch; False if the metadata has none."""
        cluster = self._session.cluster
        newest = cluster.leader_epoch(reader.where)
        if not 0 <= reader.leader_epoch < newest:
            return False
        if not 0 <= lost_from < reader.fetch_offset:
            reader.leader_epoch = newest
            cluster.changes += 1  # prepared requests name the epoch
            return True
        self._no_backoff = False
        reader.blocked_until = now + reader.backoff.next_wait_s()
        if reader.batches or (self._open is not None and self._open[0] is reader):
            return True  # the caller takes the fetched records first
        loss = f"the log has lost its records from offset {lost_from} on"
        cluster.changes += 1
        if self._options.out_of_range == "error":
            detail = f"{loss}: seek there to read the records that replace them"
            self._failure = OffsetOutOfRangeError(
                ErrorCode.OFFSET_OUT_OF_RANGE, str(reader.where), detail
            )
            return True
        self._session.warn(f"{reader.where}: {loss}; reading continues there")
        if self.in_group:
            self.set_back.append(reader.where)
        self.rewind(reader, lost_from)
        return True

    def _refused(self, reader: PartitionReader, result: FetchedPartition, now: float) -> None:
        self._no_backoff = False
        error = error_for(result.error, str(reader.where), result.detail or "")
        if isinstance(error, OffsetOutOfRangeError):
            self._out_of_range(reader, error, result.high_watermark, now)
            return
        if error.retriable or result.error in OUTDATED_CODES:
            self._session.cluster.mark_stale(reader.where.topic)
            reader.blocked_until = now + reader.backoff.next_wait_s()
            return
        reader.blocked_until = now + reader.backoff.next_wait_s()
        self._failure = error

    def _out_of_range(
        self, reader: PartitionReader, error: BrokerError, end: int, now: float
    ) -> None:
        if reader.suspected != reader.fetch_offset:  # the offset may belong to a deleted topic
            reader.suspected = reader.fetch_offset
            self._session.cluster.mark_stale(reader.where.topic)
            return
        if self._options.out_of_range != "error":
            if self.in_group and reader.fetch_offset > end:
                self.set_back.append(reader.where)
            reader.begin_at(self._options.out_of_range)
            self.changes += 1
            return
        reader.blocked_until = now + reader.backoff.next_wait_s()
        self._failure = OffsetOutOfRangeError(
            error.code,
            str(reader.where),
            f"offset {reader.fetch_offset} is not in the log; seek to another, or open the "
            'consumer with out_of_range="earliest" or "latest"',
        )
