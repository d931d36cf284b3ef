"""A partial codec for Kafka's Fetch, with which sessions process only changed partitions. Pure.

A request's partitions have a fixed size, so they can be compared without being decoded. A response
is concatenated from encoded partition results, which a session caches for idle partitions. Tests
check the decoding and encoding against the general codec.
"""

from __future__ import annotations

import struct
from functools import cache
from itertools import filterfalse
from operator import itemgetter
from typing import TYPE_CHECKING

from streambus_protocol import kafka
from streambus_protocol.kafka.messages.fetch import FetchResponse, NodeEndpoint

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from streambus_broker.kafka.leader_hints import Endpoint

# The first version with each feature.
_LOG_START, _SESSIONS, _LEADER_EPOCH, _RACK = 5, 7, 9, 11
_FLEXIBLE, _TOPIC_IDS, _REPLICA_STATE = 12, 13, 15
_CONSUMER_REPLICA_ID = (-1).to_bytes(4, signed=True)
Runs = list[tuple[bytes, bytes]]
"""Topic ids or names with their encoded partitions, in a request's order; topics may repeat."""
NO_SESSION = -1
"""The session epoch of a request that wants no session."""
Position = tuple[int, int, int, int, int]
"""A partition's number, leader epoch, fetch offset, last fetched epoch and size limit."""
_number = itemgetter(0)
_NUMBER_BYTES = 4
_RUN_COUNT = 16  # partitions that are compared at once
_ID_BYTES = 16
_LENGTH_BYTES = 4
_TWO_BYTES = struct.Struct("BB")
_CURRENT_LEADER = struct.Struct(">3siix")
_CURRENT_LEADER_TAG = b"\1\1\x09"  # one tagged field: number 1, of nine bytes


class UnusualRequestError(Exception):
    """A fetch session cannot serve this request; the sessionless handler serves or rejects it."""


class FetchWire:
    """The wire layout of one version of Kafka's Fetch request and response.

    Attributes:
        has_ids: Whether topics are named by their ids.
        tags: The bytes that terminate a structure that has no tagged fields.
        position_bytes: The size of a partition in a request.
    """

    def __init__(self, version: int) -> None:
        self.version = version
        self.has_ids = version >= _TOPIC_IDS
        self._is_flexible = version >= _FLEXIBLE
        self.tags = b"\0" * self._is_flexible

        def since(first: int, code: str) -> str:
            return code * (version >= first)

        tag = since(_FLEXIBLE, "x")
        replica_id = "4x" * (version < _REPLICA_STATE)
        self._limits = struct.Struct(f">{replica_id}iiib{since(_SESSIONS, 'ii')}")
        optional = since(_FLEXIBLE, "i") + since(_LOG_START, "8x")
        self._position = struct.Struct(f">i{since(_LEADER_EPOCH, 'i')}q{optional}i{tag}")
        self.position_bytes = self._position.size
        aborted = "b" if self._is_flexible else "i"
        self._partition = struct.Struct(
            f">ihqq{since(_LOG_START, 'q')}{aborted}{since(_RACK, 'i')}"
        )
        self._head = struct.Struct(f">ii{tag}i{since(_SESSIONS, '2xi')}")
        self.no_records = self.encode_length(0) + self.tags

    # --- requests ------------------------------------------------------------------------------

    def split(
        self, frame: bytes, at: int, entries_max: int
    ) -> tuple[tuple[int, ...], dict[bytes, bytes], bytes, Runs]:
        """Split a Fetch request into its sections; the body starts at byte index ``at``.

        Returns:
            The wait, minimum and maximum bytes, isolation level, session id and session epoch;
            the bytes of each topic's partitions, by its id or name; the bytes after the topics; and
            the topics as the request lists them.

        Raises:
            UnusualRequestError: The request is malformed, too large, or has tagged fields in a
                topic.
        """
        topics: dict[bytes, bytes] = {}
        runs: Runs = []
        repeated: dict[bytes, list[bytes]] = {}  # librdkafka's rotation splits topics
        try:
            limits = self._limits.unpack_from(frame, at)
            if self.version < _REPLICA_STATE and frame[at : at + 4] != _CONSUMER_REPLICA_ID:
                raise UnusualRequestError
            topic_count, at = self._read_length(frame, at + self._limits.size)
            entries_max -= topic_count
            for _ in range(topic_count):
                size, at = (_ID_BYTES, at) if self.has_ids else self._read_length(frame, at, 2)
                key = frame[at : at + size]
                count, start = self._read_length(frame, at + size)
                at, entries_max = start + count * self.position_bytes, entries_max - count
                if entries_max < 0 or not count or not frame.startswith(self.tags, at):
                    raise UnusualRequestError
                block = frame[start:at]
                runs.append((key, block))
                if key in topics:
                    repeated.setdefault(key, []).append(block)
                else:
                    topics[key] = block
                at += self._is_flexible
        except (IndexError, struct.error):
            raise UnusualRequestError from None
        for key, blocks in repeated.items():
            topics[key] += b"".join(blocks)
        if self.version < _SESSIONS:
            limits = (*limits, 0, NO_SESSION)
        return limits, topics, frame[at:], runs

    def without_topics(self, trailer: bytes) -> bytes:
        """Build a Fetch body without topics, so that the general codec can decode ``trailer``."""
        return bytes(self._limits.size) + self.encode_length(0) + trailer

    def positions(self, block: bytes) -> Iterable[Position]:
        """Decode a topic's partitions.

        Raises:
            UnusualRequestError: A partition has tagged fields, which consumers do not send.
        """
        size = self.position_bytes
        if self._is_flexible and block[size - 1 :: size].strip(b"\0"):
            raise UnusualRequestError
        found = self._position.iter_unpack(block)
        if self._is_flexible:
            return found
        if self.version >= _LEADER_EPOCH:
            return [(number, epoch, offset, -1, limit) for number, epoch, offset, limit in found]
        return [(number, -1, offset, -1, limit) for number, offset, limit in found]

    def diff_positions(self, old: bytes, new: bytes) -> tuple[Iterable[Position], Collection[int]]:
        """Compare a topic's partitions in two full requests.

        Returns:
            The new or changed positions, and the numbers of the removed partitions.

        Raises:
            UnusualRequestError: A partition is repeated, or has tagged fields.
        """
        if len(old) == len(new) and (moved := self._diff_same_order(old, new)) is not None:
            return moved, ()
        known, positions = set(self.positions(old)), list(self.positions(new))
        numbers = set(map(_number, positions))
        if len(numbers) < len(positions):
            raise UnusualRequestError
        return filterfalse(known.__contains__, positions), set(map(_number, known)) - numbers

    def _diff_same_order(self, old: bytes, new: bytes) -> list[Position] | None:
        """Decode only the partition ranges whose bytes differ between two full requests.

        Returns None if the order of the partitions has changed.
        """
        size, moved = self.position_bytes, []
        if old[:_NUMBER_BYTES] != new[:_NUMBER_BYTES]:  # librdkafka rotates by one in each request
            old = old[size:] + old[:size]
        size *= _RUN_COUNT
        for at in range(0, len(new), size):
            before, after = old[at : at + size], new[at : at + size]
            if before != after:
                for was, now in zip(self.positions(before), self.positions(after), strict=True):
                    if was != now:
                        if was[0] != now[0]:
                            return None
                        moved.append(now)
        return moved

    def _read_length(self, frame: bytes, at: int, size: int = _LENGTH_BYTES) -> tuple[int, int]:
        if not self._is_flexible:
            if frame[at] < 128 and at + size <= len(frame):
                return int.from_bytes(frame[at : at + size]), at + size
        elif 0 < frame[at] < 128:
            return frame[at] - 1, at + 1
        elif frame[at] and 0 < frame[at + 1] < 128:
            return (frame[at] & 127 | frame[at + 1] << 7) - 1, at + 2
        raise UnusualRequestError  # null, or more than a topic can have

    # --- responses -----------------------------------------------------------------------------

    def encode_length(self, count: int) -> bytes:
        """Encode the length of an array, or of records."""
        if not self._is_flexible:
            return count.to_bytes(_LENGTH_BYTES)
        count += 1
        if 127 < count < 1 << 14:
            return _TWO_BYTES.pack(count & 127 | 128, count >> 7)
        return kafka.write_varint(count)

    def topic(self, key: bytes) -> bytes:
        """Encode a topic's id or name."""
        if self.has_ids:
            return key
        return (self.encode_length(len(key)) if self._is_flexible else len(key).to_bytes(2)) + key

    def partition(
        self,
        number: int,
        code: int,
        end: int,
        stable: int,
        start: int,
        committed: bool,
        replica: int,
    ) -> bytes:
        """Encode the fields of a partition's response that precede its records."""
        aborted = committed if self._is_flexible else committed - 1  # empty, or else null
        if self.version >= _RACK:
            return self._partition.pack(number, code, end, stable, start, aborted, replica)
        if self.version >= _LOG_START:
            return self._partition.pack(number, code, end, stable, start, aborted)
        return self._partition.pack(number, code, end, stable, aborted)

    @staticmethod
    def leader_tags(leader: tuple[int, int]) -> bytes:
        """Encode the tagged fields that report a partition's new leader and leader epoch."""
        return _CURRENT_LEADER.pack(_CURRENT_LEADER_TAG, *leader)

    def endpoint_tags(self, endpoints: Iterable[Endpoint]) -> bytes:
        """Encode the response's tagged fields that list the addresses of new leaders."""
        response = FetchResponse(node_endpoints=tuple(map(NodeEndpoint._make, endpoints)))
        before = kafka.encode_message(FetchResponse(), self.version).removesuffix(self.tags)
        return kafka.encode_message(response, self.version).removeprefix(before)

    def encode_frame(
        self, correlation_id: int, throttle_ms: int, session_id: int, body: bytes
    ) -> bytes:
        """Build a response's frame; ``body`` begins with the topics."""
        length = self._head.size - _LENGTH_BYTES + len(body)
        if self.version >= _SESSIONS:
            return self._head.pack(length, correlation_id, throttle_ms, session_id) + body
        return self._head.pack(length, correlation_id, throttle_ms) + body


fetch_wire = cache(FetchWire)
"""Return the cached `FetchWire` for a version of the Fetch API."""
