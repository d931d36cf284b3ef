"""Finds the tables that hold deleted or overwritten entries, and decides when each is purged.

A table is purged after `PURGE_DELAY_SECONDS` if it holds a deleted partition, or if half of it is
garbage and the rest is not about to expire. It is purged after `SHORT_LIVED_PURGE_SECONDS` if a
quarter of its short-lived bytes is deleted. Any other garbage is purged after half of
`purge_seconds`, because the delete may already have been in the memtable for the other half. The
age of garbage is not stored, so garbage found when a tree is opened is treated as old. This module
does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._keys import prefix_stop
from streambus_storage._memtable.range_tombstones import RangeTombstones, flatten
from streambus_storage._tiered.inputs import partition_sizes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._memtable.range_tombstones import Range
    from streambus_storage._options import Options

PURGE_DELAY_SECONDS = 1.0
"""Delay between a large delete and the rewrite of the affected tables.

Deletes come in bursts. Waiting lets one merge handle the whole burst, or makes the merge
unnecessary.
"""

SHORT_LIVED_FLUSH_SECONDS = 30.0
"""The longest time that a range delete in a short-lived partition waits for its flush."""

SHORT_LIVED_PURGE_SECONDS = 90.0
"""Delay between that flush and the rewrite.

Retention that runs every minute often deletes the rest of the table meanwhile.
"""

SHORT_LIVED_GARBAGE_SHARE = 0.25
"""The deleted share of a table's short-lived bytes from which the table is rewritten early.

Those partitions then take at most 4/3 of their size, and freeing a byte copies at most three of
their bytes. Other partitions in the table are copied once, because the rewrite separates them.
"""

EXPIRING_RATIO = 16
"""Minimum ratio of bytes freed to soon-to-expire bytes copied for rewriting a table early."""

OVERWRITTEN_RATIO = 256
"""A table is not rewritten early for fewer overwritten bytes than `table_bytes` / this value."""


class GarbageEstimate(NamedTuple):
    """An estimate of what range deletes hide in a table.

    Attributes:
        size: The hidden bytes.
        expiring: The live bytes in extents whose first keys were deleted. Retention deletes in this
            pattern, so these bytes are likely to expire soon.
        holes: The largest number of deleted ranges within any one extent (occupied key range).
    """

    size: float
    expiring: float
    holes: int

    def is_worth_purging(self, table: TableMeta, options: Options) -> bool:
        """Report whether rewriting the table now would free enough space to justify the cost."""
        threshold = max(table.data_bytes / 2, EXPIRING_RATIO * self.expiring)
        return self.size >= threshold or self.holes > options.holes_max


def estimate_garbage(table: TableMeta, holes: RangeTombstones) -> GarbageEstimate | None:
    """Estimate a table's deleted entries; None if it has none."""
    extents = table.key_ranges
    size = 0.0
    expiring: dict[int, float] = {}
    counts: Counter[int] = Counter()
    for start, stop in holes.deleted_after(table.clean, table.lower, table.upper):
        if not (hit := extents.overlapping(start, stop)):
            continue
        size += max(0, extents.totals[hit[-1]] - extents.totals[hit[0] + 1])
        for index in {hit[0], hit[-1]}:
            lower, upper = extents.lower(index), extents.upper(index)
            share = _covered_fraction((max(start, lower), min(stop, upper)), (lower, upper))
            size += share * extents.size(index)
            expiring[index] = (1 - share) * extents.size(index) if start <= lower else 0
            counts[index] += 1
    return GarbageEstimate(size, sum(expiring.values()), max(counts.values())) if counts else None


def _covered_fraction(part: Range, whole: Range) -> float:
    """Return the fraction of range ``whole`` that ``part`` covers, if keys are evenly spaced."""
    width = max(map(len, part + whole))
    start, stop, lower, upper = (int.from_bytes(key.ljust(width, b"\0")) for key in part + whole)
    return (stop - start) / (upper - lower) if lower < upper else 1.0


def deletes_partition(start: bytes, stop: bytes, options: Options) -> bool:
    """Report whether a deleted range fully covers the partition in which it starts."""
    assert options.key_partitioner is not None
    return not start or (options.key_partitioner(start) == start and prefix_stop(start) <= stop)


def deletes_in(
    prefixes: frozenset[bytes], tombstones: RangeTombstones, options: Options
) -> RangeTombstones:
    """Return the range deletes that start in the partitions with the given prefixes."""
    if not prefixes or (partitioner := options.key_partitioner) is None:
        return RangeTombstones()
    return RangeTombstones(row for row in tombstones if row[0] and partitioner(row[0]) in prefixes)


def frees_space(memtable: MemTable, version: Version, options: Options) -> bool:
    """Report whether a memtable's range deletes justify flushing it before it is full."""
    tombstones = memtable.range_tombstones
    if any(deletes_partition(start, stop, options) for start, stop, _ in tombstones):
        return True
    ranges, sublevels = flatten(tombstones), version.extent_index()
    holes = version.holes.add_ranges(ranges, version.sequence + 1)
    freed = 0.0
    for number in {table.number for each in ranges for table, _ in sublevels.overlapping(*each)}:
        table = sublevels.tables[number]
        if (deleted := estimate_garbage(table, holes)) and deleted.is_worth_purging(table, options):
            freed += deleted.size
            if freed > memtable.user_bytes:
                return True
    return False


def shadowed_by(sublevels: Sublevels, number: int) -> Iterator[tuple[TableMeta, int]]:
    """Yield the table and index of each older extent that overlaps a table."""
    for start, stop in sublevels.tables[number].key_ranges.ranges():
        for table, index in sublevels.overlapping(start, stop):
            if sublevels.recency(table.number) < sublevels.recency(number):
                yield table, index


def estimate_overwritten(sublevels: Sublevels) -> dict[int, float]:
    """Estimate the overwritten bytes of each table that a newer table overlaps."""
    found: dict[int, float] = {}
    for number in sublevels.heights:
        below = dict.fromkeys(shadowed_by(sublevels, number))
        for table, index in below:
            share = sublevels.tables[number].entries / len(below) / table.entries
            size = min(table.key_ranges.size(index), share * table.data_bytes)
            found[table.number] = found.get(table.number, 0) + size
    return found


class PurgeSchedule:
    """Tracks when each table must be rewritten to remove deleted or overwritten entries.

    Each range delete is examined only once.

    Attributes:
        deadlines: The time at which each affected table must be rewritten, by file number.
    """

    def __init__(self, options: Options, sequence_at_open: int) -> None:
        """``sequence_at_open`` is the tree's last sequence number when it was opened."""
        self.deadlines: dict[int, float] = {}
        self._options = options
        self._sequence_at_open = sequence_at_open
        self._sequence = -1  # the sequence number of the last version examined
        self._known: set[int] = set()
        self._deleted_bytes: dict[int, float] = {}  # by table number

    @property
    def reclaimable_bytes(self) -> int:
        """An estimate of the bytes that range deletes hid in the tables at the last `update`."""
        return round(sum(self._deleted_bytes.values()))

    def update(
        self,
        version: Version,
        short_lived: frozenset[bytes],
        now: float,
        tick: Callable[[int], None],
    ) -> None:
        """Bring `deadlines` up to date; ``tick`` is called between small pieces of work."""
        options, sublevels = self._options, version.extent_index()
        assert options.key_partitioner is not None
        tables = sublevels.tables
        short_lived_holes = deletes_in(short_lived, version.holes, options)
        late = now + options.purge_seconds / 2
        soon = min(late, now + PURGE_DELAY_SECONDS)
        if self._sequence < self._sequence_at_open:
            late = soon
        self.deadlines = {number: due for number, due in self.deadlines.items() if number in tables}
        self._deleted_bytes = {n: size for n, size in self._deleted_bytes.items() if n in tables}
        for number, is_urgent in self._newly_deleted(version, tick).items():
            table = tables[number]
            deleted = estimate_garbage(table, version.holes)
            self._deleted_bytes[number] = deleted.size if deleted else 0
            can_wait = deleted is not None and not deleted.is_worth_purging(table, options)
            self._schedule(number, late if can_wait and not is_urgent else soon)
            due = now + SHORT_LIVED_PURGE_SECONDS
            if due < self.deadlines[number] and (
                deleted := estimate_garbage(table, short_lived_holes)
            ):
                sizes = partition_sizes([table], options.key_partitioner, tick)
                total = sum(size for prefix, size in sizes.items() if prefix in short_lived)
                if deleted.size >= SHORT_LIVED_GARBAGE_SHARE * total:
                    self._schedule(number, due)
            tick(0)
        for number, size in estimate_overwritten(sublevels).items():
            threshold = max(tables[number].data_bytes / 2, options.table_bytes / OVERWRITTEN_RATIO)
            self._schedule(number, soon if size >= threshold else late)
        self._sequence, self._known = version.sequence, set(tables)

    def live_bytes(self, table: TableMeta, version: Version) -> float:
        """Estimate the bytes of a table that a merge must copy."""
        if table.number not in self._deleted_bytes:
            deleted = estimate_garbage(table, version.holes)
            self._deleted_bytes[table.number] = deleted.size if deleted else 0
        return table.data_bytes - self._deleted_bytes[table.number]

    def make_due(self, now: float) -> None:
        """Make all scheduled table rewrites due at time ``now``."""
        self.deadlines = dict.fromkeys(self.deadlines, now)

    def _newly_deleted(self, version: Version, tick: Callable[[int], None]) -> dict[int, bool]:
        """Return the tables affected by new range deletes, and whether each lost a partition."""
        sublevels = version.extent_index()
        # The output of a merge misses the deletes that were flushed while it ran.
        fresh = sublevels.tables.keys() - self._known
        seen = min([self._sequence, *(sublevels.tables[number].clean for number in fresh)])
        found: dict[int, bool] = {}
        for start, stop, sequence in version.holes:
            if sequence > seen:
                is_urgent = deletes_partition(start, stop, self._options)
                for table, _ in sublevels.overlapping(start, stop):
                    if table.clean < sequence:
                        found[table.number] = is_urgent or found.get(table.number, False)
                tick(0)
        return found

    def _schedule(self, number: int, due: float) -> None:
        self.deadlines[number] = min(due, self.deadlines.get(number, due))
