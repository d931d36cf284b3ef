"""A reader's position in a topic, as text that is valid on every broker. Pure.

    TOPIC[.all].PARTITION-OFFSET-EPOCH.PARTITION-OFFSET-EPOCH ...

``TOPIC`` is a checksum of the topic's id, which detects a topic that was created again. ``all``
marks a reader that also wants partitions that are added later. The leader epoch detects offsets
that were reused after an unclean election. A partition that has been unavailable since the reader
began has its start in place of the offset: ``e`` (earliest), ``l`` (latest), or ``t`` and a time.
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_broker.config.table import INT64_MAX
from streambus_broker.controller.truncations import first_lost_offset
from streambus_broker.errors import RefusedError
from streambus_broker.http.api.problems import InvalidRequestError, check_partition
from streambus_protocol import EARLIEST, LATEST, ErrorCode, NamedTuple

if TYPE_CHECKING:
    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.controller.truncations import Truncations

PARTITIONS_MAX = 256
"""The most partitions in a cursor: each event carries one, and proxies limit header sizes."""
_FORM = re.compile(r"([0-9a-f]{8})(\.all)?((?:\.[0-9]{1,7}-(?:t?[0-9]{1,19}|[el])-[0-9]{1,10})+)")
_LETTERS = {EARLIEST: "e", LATEST: "l"}
_QUERIES = {letter: query for query, letter in _LETTERS.items()}


class Position(NamedTuple):
    """The next offset to read, and the latest leader epoch in which it was known to be valid."""

    offset: int
    leader_epoch: int


class PendingStart(NamedTuple):
    """A start to look up (EARLIEST, LATEST or a time), and the leader epoch when it was chosen."""

    at_ms: int
    leader_epoch: int


@dataclass(slots=True)
class Cursor:
    """The positions of one reader.

    Attributes:
        topic_tag: The result of `tag_of` for the topic.
        reads_all: Whether the reader wants every partition.
        positions: The position in each partition, with the least recently read partition first.
        pending: The partitions that have no position yet.
    """

    topic_tag: str
    reads_all: bool
    positions: dict[int, Position]
    pending: dict[int, PendingStart] = field(default_factory=dict)

    def __str__(self) -> str:
        parts = [f".{number}-{at}-{epoch}" for number, (at, epoch) in self.positions.items()]
        for number, (at_ms, epoch) in self.pending.items():
            parts.append(f".{number}-{_LETTERS.get(at_ms) or f't{at_ms}'}-{epoch}")
        return self.topic_tag + ".all" * self.reads_all + "".join(parts)

    def start(self, positions: dict[int, Position]) -> None:
        """Give pending partitions their positions."""
        for number in sorted(positions):
            del self.pending[number]
            self.positions[number] = positions[number]

    def advance(self, partition: int, offset: int, leader_epoch: int) -> None:
        """Move a position forward, and let the other partitions be read first next time."""
        if offset > self.positions[partition].offset:
            del self.positions[partition]
            self.positions[partition] = Position(offset, leader_epoch)

    def reconcile(self, topic: TopicRecord, truncations: Truncations) -> None:
        """Check the positions against the current metadata, and add new partitions.

        Raises:
            RefusedError: The reader cannot continue without missing records.
        """
        if self.topic_tag != tag_of(topic):
            detail = "the cursor belongs to another topic, or to a deleted topic of this name"
            raise RefusedError(ErrorCode.OFFSET_OUT_OF_RANGE, detail)
        for number, (offset, epoch) in self.positions.items():
            check_partition(number, len(topic.partitions))
            lost = first_lost_offset(truncations, topic.partitions[number].partition_id, epoch)
            if lost is not None and lost < offset:
                detail = f"partition {number} lost its records from offset {lost}; read from there"
                raise RefusedError(ErrorCode.OFFSET_OUT_OF_RANGE, detail)
        for number in self.pending:
            check_partition(number, len(topic.partitions))
        if self.reads_all:
            for number in range(len(topic.partitions)):
                if number not in self.pending:
                    self.positions.setdefault(number, Position(0, 0))
        check_partition_count(len(self.positions) + len(self.pending))


def tag_of(topic: TopicRecord) -> str:
    """Identify a topic in a cursor."""
    return f"{zlib.crc32(topic.topic_id):08x}"


def check_partition_count(count: int) -> None:
    """Raise `InvalidRequestError` if a cursor cannot hold that many partitions."""
    if count > PARTITIONS_MAX:
        detail = f"one request reads up to {PARTITIONS_MAX} partitions; choose one with partition="
        raise InvalidRequestError(detail)


def parse_cursor(text: str) -> Cursor:
    """Parse the text of a cursor.

    Raises:
        InvalidRequestError: The text is not a cursor.
    """
    if found := _FORM.fullmatch(text):
        cursor = Cursor(found[1], bool(found[2]), {})
        for number, at, epoch in (each.split("-") for each in found[3][1:].split(".")):
            if at.isdigit():
                cursor.positions[int(number)] = Position(int(at), int(epoch))
            else:
                cursor.pending[int(number)] = PendingStart(
                    _QUERIES.get(at) or int(at[1:]), int(epoch)
                )
        if (
            cursor.positions
            and cursor.positions.keys().isdisjoint(cursor.pending)
            and all(each.offset <= INT64_MAX for each in cursor.positions.values())
            and all(at <= INT64_MAX and epoch < 2**31 for at, epoch in cursor.pending.values())
            and len({each.at_ms for each in cursor.pending.values()}) <= 1
        ):
            return cursor
    raise InvalidRequestError(f"{text!r:.60} is not a cursor or an event id of this API")
