"""Merges the partitions of a topic into the order in which the source made its changes. Pure.

Rules:
    1. Each partition keeps its own order, whatever its records say.
    2. Between partitions, the position in the database's log decides, unless the database's and
       the connector's clock both contradict it: positions start over after a restore.
    3. Without positions, those clocks decide, and without them the records' timestamps.
    4. A key change is a delete and a create at one position, so a delete wins a tie.
    5. A record waits while another partition may still deliver an earlier one.
"""

from __future__ import annotations

import re
from collections import deque
from functools import partial
from heapq import heapify, heappop, heappushpop
from typing import TYPE_CHECKING

import msgspec

from streambus_client import RecordColumns
from streambus_connect._rows.changes import SEQUENCE_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence


class _Source(msgspec.Struct, gc=False):
    sequence: str | None = None
    lsn: int | str | None = None
    ts_ms: int | None = None
    ts_us: int | None = None


class _Envelope(msgspec.Struct, gc=False):
    op: str = ""
    source: _Source | None = None
    ts_ms: int | None = None
    ts_us: int | None = None
    payload: _Envelope | None = None  # beside an inline schema


_decode_envelope = msgspec.json.Decoder(_Envelope).decode
_decode_sequence = msgspec.json.Decoder(tuple[int | None, int | None], strict=False).decode
_new_batch = partial(tuple.__new__, RecordColumns)  # the constructor is a slow Python function
_NO_SOURCE = _Source()
_SEQUENCE = re.compile(rb"(\d{1,39})(?: (\d{1,19}) (\d{1,19}))?").fullmatch


class Stamp(msgspec.Struct, gc=False):
    """When a change happened. An unknown position or time is 0.

    Attributes:
        partition: The record's partition.
        timestamp_ms: The record's timestamp.
        is_delete: Whether the record is a delete or a tombstone.
        position: The LSN of the previous commit, followed by the 64 bits of the change's LSN.
        committed_us: When the database committed the change.
        read_us: When the connector read it.
    """

    partition: int
    timestamp_ms: int
    is_delete: bool
    position: int = 0
    committed_us: int = 0
    read_us: int = 0

    def __lt__(self, other: Stamp) -> bool:
        read = self.read_us and other.read_us and self.read_us - other.read_us
        if self.position and other.position and self.position != other.position:
            if self.position < other.position:
                return not (read > 0 and self.committed_us > other.committed_us)
            return read < 0 and self.committed_us < other.committed_us
        if read:
            return read < 0
        if self.committed_us and other.committed_us and self.committed_us != other.committed_us:
            return self.committed_us < other.committed_us
        if self.timestamp_ms != other.timestamp_ms and not (self.position and other.position):
            return self.timestamp_ms < other.timestamp_ms
        return self.is_delete > other.is_delete


def record_stamps(batch: RecordColumns) -> list[Stamp]:
    """The stamps of records without an envelope, whose position a header may give."""
    records = zip(batch.timestamps_ms, batch.values, strict=True)
    stamps = [Stamp(batch.partition, time_ms, value is None) for time_ms, value in records]
    for stamp, headers in zip(stamps, batch.headers or (), strict=False):
        if found := _SEQUENCE(dict(headers).get(SEQUENCE_HEADER) or b""):
            stamp.position, stamp.committed_us, stamp.read_us = map(int, found.groups(b"0"))
    return stamps


def envelope_stamps(batch: RecordColumns, texts: Sequence[bytes | str | None]) -> list[Stamp]:
    """The stamps of Debezium's envelopes, given each value as JSON."""
    stamps: list[Stamp] = []
    partition, keys, prefix, previous = batch.partition, batch.keys, "[0,", 0
    for time_ms, text in zip(batch.timestamps_ms, texts, strict=True):
        if text is None:
            index = len(stamps)
            is_paired = index and stamps[-1].is_delete and keys[index - 1] == keys[index]
            stamps.append(stamps[-1] if is_paired else Stamp(partition, time_ms, True))
            continue
        try:
            envelope = _decode_envelope(text)
            envelope = envelope.payload or envelope
            source = envelope.source or _NO_SOURCE
            sequence = source.sequence or "[0,0]"
            if not sequence.startswith(prefix):  # which a transaction's changes share
                previous = (_decode_sequence(sequence)[0] or 0) << 64
                prefix = sequence[: sequence.index(",") + 1]
        except msgspec.DecodeError, UnicodeError, RecursionError:
            stamps.append(Stamp(partition, time_ms, False))  # the sink decides whether it is valid
            continue
        if previous and envelope.op == "r":  # the next transaction may have begun before it
            position = previous
        else:
            position = previous | source.lsn if type(source.lsn) is int else 0
        committed_us = source.ts_us or (source.ts_ms or 0) * 1000
        read_us = envelope.ts_us or (envelope.ts_ms or 0) * 1000
        is_delete = envelope.op == "d"
        stamps.append(Stamp(partition, time_ms, is_delete, position, committed_us, read_us))
    return stamps


class _Queue:
    """A partition's waiting batches with their sizes. The first is released up to ``index``."""

    def __init__(self) -> None:
        self.batches: deque[tuple[RecordColumns, int]] = deque()
        self.stamps: list[Stamp] = []  # of the first batch, once they are needed
        self.index = self.size_bytes = 0

    def take(self, stop: int) -> RecordColumns:
        topic, partition, offsets, times_ms, keys, values, headers = self.batches[0][0]
        part, self.index = slice(self.index, stop), stop
        if stop == len(offsets):
            self.size_bytes -= self.batches.popleft()[1]
            self.index, self.stamps = 0, []
        headers = headers and headers[part]
        return _new_batch(
            (topic, partition, offsets[part], times_ms[part], keys[part], values[part], headers)
        )


class Merger:
    """The records of one topic that wait for their turn."""

    def __init__(self, stamps_of: Callable[[RecordColumns], list[Stamp]]) -> None:
        self._stamps_of = stamps_of
        self._queues: dict[int, _Queue] = {}  # none is empty

    def add(self, batch: RecordColumns, size_bytes: int) -> None:
        """Append the next batch of a partition."""
        queue = self._queues.setdefault(batch.partition, _Queue())
        queue.batches.append((batch, size_bytes))
        queue.size_bytes += size_bytes

    def sizes_bytes(self) -> dict[int, int]:
        """The size of the waiting batches of each partition that has any."""
        return {partition: each.size_bytes for partition, each in self._queues.items()}

    def first_offsets(self) -> dict[int, int]:
        """The offset of the first waiting record of each partition that has one."""
        return {at: each.batches[0][0].offsets[each.index] for at, each in self._queues.items()}

    def release(self, behind: Collection[int]) -> list[RecordColumns]:
        """Remove the records that no unread record precedes, and return them in order.

        Args:
            behind: The partitions that are not read to their ends. The ends must have been looked
                up after the last `add`, so that they include all earlier changes.
        """
        queues = self._queues
        released: list[RecordColumns] = []
        while queues and all(each in queues for each in behind):
            if len(queues) > 1:
                del queues[self._interleave(released)]
                continue
            _, queue = queues.popitem()
            while queue.batches:
                released.append(queue.take(queue.batches[0][0].record_count))
        return released

    def _interleave(self, released: list[RecordColumns]) -> int:
        """Release records until a partition has none left; return that partition."""
        queues = self._queues
        for queue in queues.values():
            queue.stamps = queue.stamps or self._stamps_of(queue.batches[0][0])
        heapify(heads := [each.stamps[each.index] for each in queues.values()])
        head = heappop(heads)
        while True:
            queue = queues[partition := head.partition]
            stamps = queue.stamps
            for stop in range(queue.index + 1, len(stamps)):
                if (head := heappushpop(heads, stamps[stop])).partition != partition:
                    released.append(queue.take(stop))
                    break
            else:
                released.append(queue.take(len(stamps)))
                if not queue.batches:
                    return partition
                queue.stamps = self._stamps_of(queue.batches[0][0])
                head = heappushpop(heads, queue.stamps[0])
