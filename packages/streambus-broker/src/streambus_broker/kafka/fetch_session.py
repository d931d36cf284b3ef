"""Fetch sessions of Kafka clients.

A client that asks for a session (KIP-227) sends and receives only the partitions that changed.
Other clients, such as librdkafka, name every partition in every request. They get an *implicit*
session: the broker finds the changes by comparing bytes, and keeps the encoded results of idle
partitions. Responses still list every partition, because Sarama and Java's client reject incomplete
responses. Such a fetch still costs both sides time for each idle partition, so mostly idle fetches
are rate-limited.

An unusual request ends the session, and is served by `kafka.fetch`. This applies to an unknown,
unauthorized, repeated or diverged partition, the offsets topic, or a request that the cache has no
room for.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

from streambus_broker.clocks import perf_counter
from streambus_broker.errors import RefusedError, RemotePendingError
from streambus_broker.kafka.fetch import ResultConverter, find_divergence
from streambus_broker.kafka.fetch_wire import NO_SESSION, UnusualRequestError, fetch_wire
from streambus_broker.kafka.offsets_topic import map_topic_name
from streambus_broker.kafka.ordered_call import OrderedCall
from streambus_broker.kafka.topic_ids import UNKNOWN, names_by_id
from streambus_broker.kafka.translation import READ_COMMITTED
from streambus_broker.partitions.consumer_sessions import (
    RACK_CHARACTERS_MAX,
    CachedPartition,
    ConsumerSession,
)
from streambus_broker.requests.session_fetch import SessionFetch
from streambus_protocol import ApiKey, FetchPartition, ProtocolError, kafka
from streambus_protocol.kafka.messages.fetch import FetchRequest, FetchResponse

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.kafka.fetch_wire import FetchWire, Position, Runs
    from streambus_broker.network.calls import Call
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.consumer_sessions import FetchPosition, FetchResult
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.pipeline import Pipeline

_CACHED_TRAILER_BYTES_MAX = 1024
_IDLE_BYTES = 40
"""The approximate size of an idle partition in a response."""
_IDLE_BYTES_PER_S = 4_000_000
"""The rate limit for the bytes that idle partitions add to full fetch responses.

Only the amount by which these bytes exceed the record bytes is counted.
"""
_PACE_S_MIN, _PACE_S_MAX = 0.002, 0.02
_ORDERED_PER_DUE = 32
"""Following a request's order costs time for each partition, so it needs one in this many due."""
_WRONG_EPOCH = FetchResponse(0, kafka.KafkaErrorCode.INVALID_FETCH_SESSION_EPOCH)


def serve_in_session(
    node: Node, pipeline: Pipeline, connection: Connection, frame: bytes, entries_max: int
) -> OrderedCall | None:
    """Serve a fetch of a supported version through a fetch session.

    Returns None if `kafka.fetch` has to serve the request without a session.
    """
    session: KafkaSession | None = connection.fetch_session
    if session is not None and session.poll is not None:
        return None  # the client pipelines its fetches
    began_s = perf_counter()
    try:
        _, version, correlation_id, _, at = kafka.read_request_header(frame)
        wire = fetch_wire(version)
        limits, topics, trailer, runs = wire.split(frame, at, entries_max)
        wait_ms, bytes_min, bytes_max, isolation, session_id, epoch = limits
        if session is not None and session.is_wrong_epoch(session_id, epoch):
            call = OrderedCall(
                connection, ApiKey.FETCH, version, correlation_id, b"", session.encode
            )
            call.frame = kafka.encode_response(_WRONG_EPOCH, version, correlation_id)
            pipeline.charge_time(connection, began_s)
            return call
        committed = isolation == READ_COMMITTED
        if (isolation and not committed) or (epoch <= 0 and not (topics and epoch >= NO_SESSION)):
            raise UnusualRequestError
        if session is None or not session.continues(wire, committed, session_id, epoch):
            if epoch > 0:
                raise UnusualRequestError
            kind = ImplicitSession if epoch == NO_SESSION else IncrementalSession
            session = kind(node, connection, wire, committed)
        session.begin_request(node.loop.time())
        added = session.apply(topics, trailer, entries_max)
        if isinstance(session, ImplicitSession):
            session.follow_order(runs)
        call = OrderedCall(connection, ApiKey.FETCH, version, correlation_id, b"", session.encode)
        call.request_bytes = len(frame)
        request = SessionFetch(max(0, wait_ms), bytes_min, max(0, bytes_max), added, session)
        pipeline.charge_time(connection, began_s)
        call.frame = pipeline.dispatch(call, request)
    except Exception as error:  # noqa: BLE001 - the general path answers instead
        expected = UnusualRequestError | RefusedError | RemotePendingError | ProtocolError
        if not isinstance(error, expected):
            node.server.log_unexpected(ApiKey.FETCH, error)
        if session is not None:
            session.close()
        pipeline.charge_time(connection, began_s)
        return None
    return call


class _Topic:
    """A topic of a session.

    Attributes:
        encoded: Its id or name in a response.
        entries: Its partitions, by number.
        block: The encoded bytes of its partitions in the last full request.
    """

    __slots__ = ("block", "encoded", "entries", "name")

    def __init__(self, name: str, encoded: bytes) -> None:
        self.name = name
        self.encoded = encoded
        self.entries: dict[int, _Entry] = {}
        self.block = b""


class _Entry(CachedPartition):
    """A partition in a Kafka fetch session, with a reference to its topic."""

    __slots__ = ("topic",)

    def __init__(self, wanted: FetchPosition, topic: _Topic) -> None:
        super().__init__(wanted, -1)
        self.topic = topic


class KafkaSession(ConsumerSession):
    """Base class of Kafka fetch sessions; tracks topics, fetch offsets and encoded results."""

    _id = 0

    def __init__(
        self, node: Node, connection: Connection, wire: FetchWire, committed: bool
    ) -> None:
        access = connection.access
        super().__init__(node.consumer_sessions, connection, access, None, committed)
        self._node = node
        self._wire = wire
        self._topics: dict[bytes, _Topic] = {}
        self._metadata_index = node.state.index
        self._trailer: bytes | None = None  # the last request's bytes after its topics
        self._converter = ResultConverter(node, wire.version, connection.listener)

    def is_wrong_epoch(self, session_id: int, epoch: int) -> bool:
        """Whether an incremental request names this session, but is not its next one."""
        return session_id == self._id != 0 and epoch not in (self.epoch, 0, NO_SESSION)

    def continues(self, wire: FetchWire, committed: bool, session_id: int, epoch: int) -> bool:
        """Whether the request is the next in this fetch session, and the session is valid."""
        node = self._node
        if self._metadata_index != node.state.index:
            if any(self._name_of(key) != topic.name for key, topic in self._topics.items()):
                return False
            self._metadata_index = node.state.index
        return (
            wire is self._wire
            and committed == self.committed
            and session_id == self._id
            and epoch == (self.epoch if self._id else NO_SESSION)
            and self.access == self.connection.access
        )

    def apply(
        self, topics: dict[bytes, bytes], rest: bytes, entries_max: int
    ) -> list[FetchPartition]:
        """Update the session from a request's topics.

        Returns one partition of each newly added topic, so that the caller can authorize the topic.

        Raises:
            UnusualRequestError, ProtocolError: The session cannot go on.
        """
        if rest != self._trailer:
            self._apply_trailer(rest, entries_max)
        added = []
        for key, block in topics.items():
            topic = self._topics.get(key)
            if topic is None:
                topic = self._add_topic(key, len(block) // self._wire.position_bytes)
                added.append(FetchPartition(topic.name, 0, 0, -1, 0))
            if block != topic.block:
                self._apply_partitions(topic, block)
        if self.sent:  # Kafka resends records until the client advances its fetch offset
            self.due.update(dict.fromkeys(self.sent))
            self.sent.clear()
        return added

    def begin_response(self) -> None:
        """Reset the per-response limit on bytes converted to Kafka's batch format."""
        self._converter.reset()

    def convert(self, entry: CachedPartition, result: FetchResult) -> tuple[bytes, bytes] | None:
        """Encode a partition's result; return it with and without its records."""
        if result[4] and self._converter.remaining_bytes <= 0:
            return None
        wire, topic, number = self._wire, entry.wanted[0], entry.wanted[1]
        code, end, stable, records, leader = self._converter.convert(topic, number, result)
        if code:
            entry.offsets = None
        head = wire.partition(number, code, end, stable, result[3], self.committed, result[5])
        tags = wire.tags if leader is None else wire.leader_tags(leader)
        return b"".join(
            (head, wire.encode_length(len(records)), records, tags)
        ), head + wire.no_records

    def response(self, found: dict[CachedPartition, Any]) -> bytes:
        """Return the encoded response body, starting at its topics array."""
        chunks, endpoints = self._encode_topics(found), self._converter.hints.endpoints
        chunks.append(
            self._wire.endpoint_tags(endpoints.values()) if endpoints else self._wire.tags
        )
        found.clear()  # frees the records before the frame copies them
        return b"".join(chunks)

    def encode(self, body: bytes, call: Call) -> bytes:
        """Build the frame around the result of `response`."""
        return self._wire.encode_frame(call.correlation_id, call.throttle_ms, self._id, body)

    def remove(self, entry: CachedPartition) -> None:
        """Remove a partition from the session and from its topic's entries."""
        assert isinstance(entry, _Entry)
        super().remove(entry)
        del entry.topic.entries[entry.wanted[1]]

    def close(self) -> None:
        """Close the session, and break the reference cycles between topics and partitions."""
        super().close()
        for topic in self._topics.values():
            topic.entries.clear()

    def _apply_partitions(self, topic: _Topic, block: bytes) -> None:
        """Update the session from the encoded partitions that a request lists for a topic."""
        raise NotImplementedError

    def _encode_topics(self, found: dict[Any, tuple[bytes, bytes]]) -> list[bytes]:
        """Return the byte strings that make up the response's topics array."""
        raise NotImplementedError

    def _name_of(self, key: bytes) -> str:
        if self._wire.has_ids:
            return names_by_id(self._node).get(key, UNKNOWN)
        name = key.decode(errors="replace")
        return name if name in self._node.state.topics else UNKNOWN

    def _add_topic(self, key: bytes, count: int) -> _Topic:
        name = self._name_of(key)
        if (
            name == UNKNOWN
            or map_topic_name(name) != name
            or not self.cache.has_capacity(count, self.used_s)
        ):
            raise UnusualRequestError
        topic = self._topics[key] = _Topic(name, self._wire.topic(key))
        return topic

    def _apply_positions(self, topic: _Topic, positions: Iterable[Position]) -> None:
        for number, leader_epoch, offset, last_epoch, bytes_max in positions:
            wanted = (topic.name, number, offset, leader_epoch, bytes_max if bytes_max > 0 else 0)
            if last_epoch > 0 and self._may_diverge(wanted, last_epoch):
                raise UnusualRequestError
            entry = topic.entries.get(number)
            if entry is not None:
                self.update_position(entry, wanted)
                continue
            count = len(self._node.state.topics[topic.name].partitions)
            if not (0 <= number < count and self.cache.has_capacity(1, self.used_s)):
                raise UnusualRequestError
            entry = topic.entries[number] = _Entry(wanted, topic)
            self.add(entry)

    def _may_diverge(self, wanted: FetchPosition, last_epoch: int) -> bool:
        """Whether the client's last record may be missing from this log (KIP-595).

        One check per position is enough: the log is truncated only in a later leader epoch, which
        fences the position.
        """
        topic, number, offset, leader_epoch, _ = wanted
        log = self._node.logs.get((topic, number))
        return (
            log is None
            or self._node.replicas[log.partition_id].record.leader_epoch != leader_epoch
            or find_divergence(self._node, log, offset, last_epoch) is not None
        )

    def _apply_trailer(self, trailer: bytes, entries_max: int) -> None:
        """Apply the request fields after the topics: the rack id and the forgotten topics."""
        wire = self._wire
        body = wire.without_topics(trailer)
        request = kafka.decode_message(FetchRequest, body, wire.version, entries_max=entries_max)
        if request.replica_state.replica_id != -1:
            raise UnusualRequestError
        rack, forgotten = request.rack_id or None, request.forgotten_topics_data
        if len(request.rack_id) > RACK_CHARACTERS_MAX or (self.entries and rack != self.rack):
            raise UnusualRequestError
        self.rack = rack
        self._trailer = None if forgotten or len(trailer) > _CACHED_TRAILER_BYTES_MAX else trailer
        for name, topic_id, numbers in forgotten if self._id else ():
            key = bytes(topic_id) if wire.has_ids else name.encode()
            if topic := self._topics.get(key):
                for number in topic.entries.keys() & numbers:
                    self.remove(topic.entries[number])
                if not topic.entries:
                    del self._topics[key]


class IncrementalSession(KafkaSession):
    """An incremental fetch session (KIP-227) that the client explicitly requested."""

    def __init__(
        self, node: Node, connection: Connection, wire: FetchWire, committed: bool
    ) -> None:
        super().__init__(node, connection, wire, committed)
        self._id = self.cache.new_id()

    def _apply_partitions(self, topic: _Topic, block: bytes) -> None:
        self._apply_positions(topic, self._wire.positions(block))

    def _encode_topics(self, found: dict[Any, tuple[bytes, bytes]]) -> list[bytes]:
        wire = self._wire
        topics: dict[_Topic, list[bytes]] = {}
        for entry, (whole, _) in found.items():
            topics.setdefault(entry.topic, []).append(whole)
        chunks = [wire.encode_length(len(topics))]
        for topic, partitions in topics.items():
            chunks += (topic.encoded, wire.encode_length(len(partitions)), *partitions, wire.tags)
        return chunks


class ImplicitSession(KafkaSession):
    """A broker-side fetch session for a client that lists all partitions in every request.

    The order of the partitions may differ between requests.
    """

    follows_request_order = True

    def __init__(
        self, node: Node, connection: Connection, wire: FetchWire, committed: bool
    ) -> None:
        super().__init__(node, connection, wire, committed)
        self._idle: list[bytes] = []  # the response without records; slots are indexes into it
        self._order: list[tuple[_Topic, list[_Entry]]] = []
        self._is_laid_out = False

    def apply(
        self, topics: dict[bytes, bytes], rest: bytes, entries_max: int
    ) -> list[FetchPartition]:
        """Apply a full request to the session, and remove the topics that the request omits."""
        added = super().apply(topics, rest, entries_max)
        if len(self._topics) > len(topics):
            for key in self._topics.keys() - topics:
                self._apply_partitions(self._topics.pop(key), b"")
        return added

    def follow_order(self, runs: Runs) -> None:
        """Read and list the partitions in the order of the request that was just applied."""
        due = self.due
        if self._is_laid_out and not 1 < len(self.entries) <= _ORDERED_PER_DUE * (len(due) + 1):
            return
        order = []
        for key, block in runs:
            topic = self._topics[key]
            order.append((topic, [topic.entries[each[0]] for each in self._wire.positions(block)]))
        if not self._is_laid_out or order != self._order:
            self._lay_out(order)
        if len(due) > 1:
            owed = filter(due.__contains__, self.owed)
            self.due = dict.fromkeys((*owed, *sorted(due, key=attrgetter("slot"))))

    def _apply_partitions(self, topic: _Topic, block: bytes) -> None:
        moved, removed = self._wire.diff_positions(topic.block, block)
        if removed or len(block) != len(topic.block):
            self._is_laid_out = False
        topic.block = block
        for number in removed:
            self.remove(topic.entries[number])
        self._apply_positions(topic, moved)

    def _encode_topics(self, found: dict[Any, tuple[bytes, bytes]]) -> list[bytes]:
        chunks = self._idle.copy()
        excess_bytes = _IDLE_BYTES * len(self.entries)
        for entry, (whole, idle) in found.items():
            chunks[entry.slot], self._idle[entry.slot] = whole, idle
            excess_bytes -= len(whole)
        pace_s = min(excess_bytes / _IDLE_BYTES_PER_S, _PACE_S_MAX)
        is_paced = pace_s >= _PACE_S_MIN and found and not self.due
        self.paced_until_s = self._node.loop.time() + pace_s if is_paced else 0.0
        return chunks

    def _lay_out(self, order: list[tuple[_Topic, list[_Entry]]]) -> None:
        """Recompute each partition's index in the response."""
        wire = self._wire
        chunks = [wire.encode_length(len(order))]
        for topic, entries in order:
            chunks.append(topic.encoded + wire.encode_length(len(entries)))
            for entry in entries:
                chunks.append(self._idle[entry.slot] if entry.slot >= 0 else b"")
                entry.slot = len(chunks) - 1
            chunks.append(wire.tags)
        self._idle, self._order, self._is_laid_out = chunks, order, True
