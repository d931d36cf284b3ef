"""The history of a simulation's clients, and the checks of the final log against it.

Clients record their operations during a run (`SentRecord`, `History.read`, `History.latest`). At
the end, `History.check` compares them with the final log. This module does no I/O. The invariants
are:

1. A record acknowledged with ``acks=all`` is at its acknowledged offset. So is one with ``acks=1``,
   unless a fault occurred that is allowed to lose it.
2. The log has no duplicates, and only records that were sent.
3. Records of one producer in one partition keep their order. (A producer with ``acks=1`` has no
   sequence numbers, so an abandoned record may arrive after later records.)
4. Every record that a consumer read is in the log, so no consumer read an uncommitted record. Each
   consumer read consecutive offsets.
5. The log reaches every high watermark that any broker ever had, and every end offset reported to a
   client. (A deposed leader may briefly report an older end offset.)
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class CheckFailedError(AssertionError):
    """An invariant is violated."""


ALL = "all"
PADDING = b"."


def name_of(value: bytes) -> bytes:
    """A record's name: its value without the padding that gives it a size."""
    end = value.find(PADDING)
    return value if end < 0 else value[:end]


@dataclass(slots=True)
class SentRecord:
    """One record that a producer tried to send.

    Attributes:
        name: The unique prefix of its value.
        partition: Where to.
        acks: The requested acknowledgement level.
        offset: Where it was acknowledged; -1 where it was not.
        power_cuts: How many losses of power there had been when it was sent.
    """

    name: bytes
    partition: int
    acks: object
    offset: int = -1
    power_cuts: int = 0


@dataclass(slots=True)
class Reader:
    """One consumer.

    Attributes:
        next_offsets: Its position, by partition.
        power_cuts: The number of power cuts before its current fetch was sent.
    """

    name: str
    power_cuts: int = 0
    next_offsets: dict[int, int] = field(default_factory=dict)


class History:
    """Records the clients' writes and reads, and checks the log against them.

    Args:
        partitions: How many there are.
        producers: How many take part.
        forgetful: Whether a power cut may undo ``acks=1`` records and reads of them. False for a
            cluster, where such records are never safe and reads always are.

    Attributes:
        sent: By producer, in the order of trying.
        consumed_count: Records that were read, each as often as it was.
        watermarks: The highest high watermark, or end told, seen of each partition.
        power_cuts: How many there were so far.
        committed: Returns a partition's current committed offset; None if that cannot be observed.
    """

    def __init__(self, partitions: int, producers: int, *, forgetful: bool = False) -> None:
        self.partitions = partitions
        self.forgetful = forgetful
        self.sent: list[list[SentRecord]] = [[] for _ in range(producers)]
        self.consumed: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.consumed_count = 0
        self.watermarks = [0] * partitions
        self.power_cuts = 0
        self.committed: Callable[[int], int] | None = None
        self._committed_to = [0] * partitions  # cached from `committed`, which never decreases

    # --- notes ---------------------------------------------------------------------------------

    def record_send(self, producer: int, partition: int, acks: object) -> SentRecord:
        """Record that a producer is about to send one more record."""
        sent = self.sent[producer]
        record = SentRecord(b"%d-%d" % (producer, len(sent)), partition, acks, -1, self.power_cuts)
        sent.append(record)
        return record

    def read(self, reader: Reader, partition: int, offset: int, name: bytes) -> None:
        """Remember a record that a consumer read.

        Raises:
            CheckFailedError: Another record was read there before, one was left out, or it is not
                committed.
        """
        self.consumed_count += 1
        if (
            self.committed is not None
            and offset >= self.watermarks[partition]
            and offset >= self._committed_to[partition]
        ):
            end = self._committed_to[partition] = self.committed(partition)
            if offset >= end:
                raise CheckFailedError(
                    f"{reader.name} reads {partition}/{offset}, which is committed up to {end}"
                )
        expected = reader.next_offsets.get(partition, 0)
        if offset != expected and not self.forgetful:
            raise CheckFailedError(
                f"{reader.name} reads {partition}/{offset} where {expected} follows"
            )
        reader.next_offsets[partition] = offset + 1
        losses = reader.power_cuts if self.forgetful else 0
        before = self.consumed.get((partition, offset))
        # A poll may span a power cut, so the earlier read is compared with the count of now.
        if before is not None and before[0] != name and before[1] == self._losses:
            raise CheckFailedError(
                f"{partition}/{offset} was {before[0]!r}, {reader.name} reads {name!r}"
            )
        self.consumed[partition, offset] = (name, losses)

    @property
    def _losses(self) -> int:
        """The power cuts so far that may have cost records."""
        return self.power_cuts if self.forgetful else 0

    def record_end_offset(self, partition: int, end: int) -> None:
        """Remember an end offset that a client was told."""
        self.watermarks[partition] = max(self.watermarks[partition], end)

    @property
    def acknowledged_count(self) -> int:
        """Records that were acknowledged."""
        return sum(one.offset >= 0 for each in self.sent for one in each)

    @property
    def unacknowledged_count(self) -> int:
        """Records that were not."""
        return sum(map(len, self.sent)) - self.acknowledged_count

    # --- the check -----------------------------------------------------------------------------

    def check(self, logs: list[list[bytes]]) -> None:
        """Compare the history with the names of all records in the log, partition by partition.

        Raises:
            CheckFailedError: An invariant is violated.
        """
        places: dict[bytes, tuple[int, int]] = {}
        for partition, log in enumerate(logs):
            if len(log) < self.watermarks[partition]:
                raise CheckFailedError(
                    f"partition {partition} ends at {len(log)}, its high watermark was at"
                    f" {self.watermarks[partition]}"
                )
            for offset, name in enumerate(log):
                if name in places:
                    raise CheckFailedError(
                        f"{name!r} is at {places[name]} and at {(partition, offset)}"
                    )
                places[name] = (partition, offset)
        known = {one.name for each in self.sent for one in each}
        if strange := places.keys() - known:
            raise CheckFailedError(f"nobody sent {sorted(strange)[:3]}")
        for each in self.sent:
            self._check_producer(each, places)
        for (partition, offset), (name, losses) in self.consumed.items():
            log = logs[partition]
            if losses == self._losses and (offset >= len(log) or log[offset] != name):
                raise CheckFailedError(
                    f"a consumer read {name!r} at {partition}/{offset}; it is not there"
                )

    def _check_producer(self, sent: list[SentRecord], places: dict[bytes, tuple[int, int]]) -> None:
        last = [-1] * self.partitions
        for one in sent:
            place = places.get(one.name)
            safe = one.acks == ALL or (self.forgetful and one.power_cuts == self.power_cuts)
            if one.offset >= 0 and safe and place != (one.partition, one.offset):
                raise CheckFailedError(f"{one} was acknowledged; it is at {place}")
            if place is not None and (one.acks == ALL or one.offset >= 0):
                if place[1] <= last[place[0]]:
                    raise CheckFailedError(f"{one.name!r} at {place} comes before an earlier one")
                last[place[0]] = place[1]
