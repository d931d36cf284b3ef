"""Compare a partition with its copy, record by record, and hash both sides. Pure.

Batches that have the same bytes have the same records: their hashes are compared, and they are not
decoded. If batches differ, as after a compaction, they are decoded, and each record is compared:
its offset, timestamp, key, value and headers.

The clusters compact independently, so a record may be missing on a side that compacts. The missing
record must be a tombstone, or be superseded by a later record with an equal key.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack
from xxhash import xxh3_128, xxh3_128_digest

from streambus_protocol import KAFKA_MAGIC, decode_columns, kafka

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_protocol import BatchHeader, Columns

DIFFERENCES_MAX = 10
_RECORDS_OFFSET = 78  # where Kafka's records start in a batch (docs/formats/batch.md)
_FIELDS = ("timestamp", "key", "value", "headers")


class Record(NamedTuple):
    """The fields of a record that are compared between the source and the copy."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: Any


class ComparableBatch(NamedTuple):
    """One record batch from the source or the copy, prepared for comparison.

    Attributes:
        facts: The batch header fields that describe the records. Batches with equal ``facts`` and
            ``section`` have equal records.
        section: The records as they are encoded.
        record_count: The number of records.
        open: Decodes the records.
    """

    facts: bytes
    section: memoryview
    record_count: int
    open: Callable[[], Columns]


def wrap_source_batch(batch: bytes | memoryview) -> ComparableBatch:
    """Wrap a magic 2 batch fetched from Kafka.

    Raises:
        BatchError: Its checksum is wrong.
    """
    header = kafka.check_record_batch(batch)
    fields = (header.attributes & 15, *header[6:9], header.base_offset, header.record_count)
    return ComparableBatch(
        repr(fields).encode(),
        memoryview(batch)[kafka.RECORD_BATCH_HEADER_BYTES :],
        header.record_count,
        lambda: kafka.decode_record_batch(batch, verify=False),
    )


def wrap_target_batch(header: BatchHeader, batch: memoryview) -> ComparableBatch:
    """Wrap a StreamBus batch whose checksum is already verified."""
    fields: tuple[int, ...] = (-1,)
    section = batch[:0]
    if header.magic == KAFKA_MAGIC:
        attributes = int.from_bytes(batch[72:74], "big") & 15
        section = batch[_RECORDS_OFFSET:]
        fields = (
            attributes, header.last_offset_delta, header.base_timestamp_ms,
            header.max_timestamp_ms, header.base_offset, header.record_count,
        )  # fmt: skip
    return ComparableBatch(
        repr(fields).encode(),
        section,
        header.record_count,
        lambda: decode_columns(batch, verify=False),
    )


@dataclass(frozen=True, slots=True)
class Difference:
    """One record that is not the same on both sides."""

    offset: int
    problem: str


class _Side:
    """The records read from one side that are not compared yet.

    Args:
        problem: The message to report for a record that the other log lacks.
        other_compacts: Whether the other side may have removed superseded records.
    """

    def __init__(self, problem: str, *, other_compacts: bool) -> None:
        self.problem = problem
        self.other_compacts = other_compacts
        self.unexplained: dict[bytes | None, int] = {}  # key → offset that only this side has
        self.pieces: deque[ComparableBatch] = deque()
        self.records: deque[Record] = deque()
        self.hash = xxh3_128()

    def decode_next(self, stop: int) -> None:
        """Decode the next batch into records."""
        self.records.extend(
            record for record in records_of(self.pieces.popleft().open()) if record.offset < stop
        )


class Comparison:
    """Compares one partition with its copy.

    Args:
        start: The first offset that is compared.
        stop: The offset at which the comparison ends.
        source_compacts: Whether the source may have removed superseded records.
        copy_compacts: Whether the copy may have removed superseded records.

    Attributes:
        record_count: Records that are the same on both sides.
        differences: The first records that differ.
        difference_count: The total number of records that differ.
        compacted_count: Records that one side has removed by compaction.
    """

    def __init__(
        self, start: int, stop: int, *, source_compacts: bool = False, copy_compacts: bool = False
    ) -> None:
        self.record_count = self.compacted_count = 0
        self.differences: list[Difference] = []
        self.difference_count = 0
        self._start = start
        self._stop = stop
        self._source = _Side("is missing in the copy", other_compacts=copy_compacts)
        self._copy = _Side("is in the copy alone", other_compacts=source_compacts)

    @property
    def hashes(self) -> tuple[str, str]:
        """The rolling hashes of source and copy, which are equal if all records match."""
        return self._source.hash.hexdigest(), self._copy.hash.hexdigest()

    def add(self, source: Iterable[ComparableBatch], copy: Iterable[ComparableBatch]) -> None:
        """Add batches from the source and the copy, and compare as far as both have records."""
        self._source.pieces.extend(source)
        self._copy.pieces.extend(copy)
        ours, theirs = self._source, self._copy
        while (ours.pieces or ours.records) and (theirs.pieces or theirs.records):
            if ours.records or theirs.records or not self._match_raw_batches():
                for side in (ours, theirs):
                    if not side.records:
                        side.decode_next(self._stop)
                self._compare_records()

    def drain(self) -> None:
        """Treat all records not yet compared as missing from the other log, which has ended."""
        for side in (self._source, self._copy):
            while side.pieces or side.records:
                if side.records:
                    self._handle_unmatched(side)
                else:
                    side.decode_next(self._stop)

    def check_compacted(self) -> None:
        """Report missing records that compaction cannot explain: no later record has their key.

        Both logs must end at ``stop``.
        """
        for side in (self._source, self._copy):
            for offset in side.unexplained.values():
                self.compacted_count -= 1
                self._add_difference(offset, f"{side.problem}, and no later record has its key")

    @property
    def has_unexplained(self) -> bool:
        """Whether a record is missing on one side, and no later record had its key so far."""
        return bool(self._source.unexplained or self._copy.unexplained)

    @property
    def waiting(self) -> tuple[int, int]:
        """The numbers of source batches and of copy batches that are not compared yet."""
        return len(self._source.pieces), len(self._copy.pieces)

    def _match_raw_batches(self) -> bool:
        """Compare the next batches by their bytes; return whether they were the same."""
        one, other = self._source.pieces[0], self._copy.pieces[0]
        if one.facts != other.facts or self._source.unexplained or self._copy.unexplained:
            return False
        digest = xxh3_128_digest(one.section)
        if digest != xxh3_128_digest(other.section):
            return False
        for side in (self._source, self._copy):
            side.pieces.popleft()
            side.hash.update(one.facts)
            side.hash.update(digest)
        self.record_count += one.record_count
        return True

    def _compare_records(self) -> None:
        ours, theirs = self._source.records, self._copy.records
        while ours and theirs:
            one, other = ours[0], theirs[0]
            if one.offset < other.offset:
                self._handle_unmatched(self._source)
            elif other.offset < one.offset:
                self._handle_unmatched(self._copy)
            else:
                ours.popleft(), theirs.popleft()
                self._source.unexplained.pop(one.key, None)
                self._copy.unexplained.pop(other.key, None)
                self._source.hash.update(_packed(one))
                self._copy.hash.update(_packed(other))
                if one == other:
                    self.record_count += 1
                    continue
                differing = [
                    name for name, a, b in zip(_FIELDS, one[1:], other[1:], strict=True) if a != b
                ]
                self._add_difference(
                    one.offset, f"has another {' and '.join(differing)} in the copy"
                )

    def _handle_unmatched(self, side: _Side) -> None:
        record = side.records.popleft()
        if record.offset < self._start:
            return
        if not side.other_compacts:
            self._add_difference(record.offset, side.problem)
            side.hash.update(_packed(record))
            return
        self.compacted_count += 1
        if record.value is None:
            side.unexplained.pop(record.key, None)
        else:
            side.unexplained[record.key] = record.offset

    def _add_difference(self, offset: int, problem: str) -> None:
        self.difference_count += 1
        if len(self.differences) < DIFFERENCES_MAX:
            self.differences.append(Difference(offset, problem))


def records_of(columns: Columns) -> Iterable[Record]:
    """Return the individual records of a decoded batch."""
    count = len(columns.values)
    headers = columns.flat_headers or [None] * count
    rows = zip(
        columns.offsets,
        columns.timestamps_ms,
        columns.keys or [None] * count,
        columns.values,
        (each or None for each in headers),
        strict=True,
    )
    return map(Record._make, rows)


def _packed(record: Record) -> bytes:
    packed: bytes = msgpack.packb(record)
    return packed
