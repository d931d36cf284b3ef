"""The purge policy: which tables are rewritten to remove garbage, and when. Pure.

Garbage is deleted or overwritten entries. A rewrite frees a table's garbage and copies the rest.

1. If it frees at least as much as it copies, it is due after `PURGE_DELAY_SECONDS`, unless the rest
   is about to expire. Short-lived and compacted partitions accept a higher cost after a delay.
2. Any other rewrite is due after half of `purge_seconds`, because the delete may have been in the
   memtable for the other half. The age of garbage is not stored, so garbage found when a tree is
   opened is treated as old.
3. While garbage exceeds a space limit, tables are rewritten before they are due.

The rewrites that free the most for each copied byte run first.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

from streambus_storage._keys import prefix_stop
from streambus_storage._manifest.version import is_covered
from streambus_storage._memtable.range_tombstones import RangeTombstones, covers, flatten
from streambus_storage._tiered.inputs import partition_sizes
from streambus_storage._tiered.lifetimes import COMPACTED_TABLE_RATIO
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._memtable.range_tombstones import Range
    from streambus_storage._options import Options
    from streambus_storage._tiered.lifetimes import Lifetimes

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

COMPACTED_GARBAGE_SHARE = 0.15
"""The share of garbage from which a compacted table is rewritten early; the rest never expires."""

COMPACTED_QUIET_SECONDS = 5.0
"""That rewrite waits until the garbage has stopped growing, so it serves all partitions at once."""

EXPIRING_RATIO = 16
"""Minimum ratio of bytes freed to soon-to-expire bytes copied for rewriting a table early."""

OVERWRITTEN_RATIO = 256
"""A table is not rewritten early for fewer overwritten bytes than `table_bytes` / this value."""

UPDATE_TABLES = 2
"""The space limit for unmerged updates, as a multiple of `table_bytes`.

It counts those of compacted partitions, and deleted ranges that are written again. A merge must
include the updates of its inputs, so this also bounds the size of merges.
"""

FREE_SPACE_SHARE = 0.5
"""The space limit for all garbage, as a share of the free space."""

_RANKS = 8
"""Shares of garbage are compared in this many steps, so that tables of one age stay together."""


class GarbageEstimate(NamedTuple):
    """An estimate of the deleted and overwritten entries of a table.

    Attributes:
        size: The hidden bytes.
        expiring: The live bytes in extents whose first keys were deleted. Retention deletes in this
            pattern, so these bytes are likely to expire soon.
        holes: The largest number of deleted ranges within any one extent (occupied key range).
    """

    size: float = 0
    expiring: float = 0
    holes: int = 0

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


def _is_deleted(table: TableMeta, index: int, holes: RangeTombstones) -> bool:
    """Report whether range deletes hide one whole extent of a table."""
    extent = table.key_ranges.lower(index), table.key_ranges.upper(index)
    return covers(holes.deleted_after(table.clean, *extent), *extent)


def _covered_fraction(part: Range, whole: Range) -> float:
    """Return the fraction of range ``whole`` that ``part`` covers, if keys are evenly spaced."""
    width = max(map(len, part + whole))
    start, stop, lower, upper = (int.from_bytes(key.ljust(width, b"\0")) for key in part + whole)
    return (stop - start) / (upper - lower) if lower < upper else 1.0


def deletes_partition(start: bytes, stop: bytes, options: Options) -> bool:
    """Report whether a deleted range fully covers the partition in which it starts."""
    assert options.key_partitioner is not None
    return not start or (options.key_partitioner(start) == start and prefix_stop(start) <= stop)


def short_lived_deletes(tombstones: RangeTombstones, lifetimes: Lifetimes) -> RangeTombstones:
    """Return the range deletes that start in short-lived partitions."""
    return RangeTombstones(row for row in tombstones if lifetimes.of_key(row[0]).is_short)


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


class PurgeSchedule:
    """Tracks the garbage of each table, and when the table must be rewritten.

    Each range delete is examined only once, and tables without garbage are never examined.

    Attributes:
        deadlines: The time at which each table with garbage must be rewritten, by file number.
        covered: The tables that range deletes hide entirely. They are dropped unread.
        below: For each table that overlaps older ones, their numbers; the oldest table first.
        overfull: The tables under the updates, while those exceed `UPDATE_TABLES`.
        reclaimable_bytes: An estimate of all garbage.
    """

    def __init__(self, options: Options, lifetimes: Lifetimes, sequence_at_open: int) -> None:
        """``sequence_at_open`` is the tree's last sequence number when it was opened."""
        self.deadlines: dict[int, float] = {}
        self.covered: set[int] = set()
        self.below: dict[int, set[int]] = {}
        self.overfull: set[int] = set()
        self.reclaimable_bytes = 0
        self._options = options
        self._lifetimes = lifetimes
        self._sequence_at_open = sequence_at_open
        self._sequence = -1  # the sequence number of the last version examined
        self._latest: dict[int, float] = {}  # the deadlines that more garbage cannot postpone
        self._deleted: dict[int, float] = {}  # bytes, by table number
        self._overwritten: dict[int, float] = {}  # bytes, by table number

    def forget(self, numbers: Iterable[int]) -> None:
        """Forget removed tables."""
        for number in numbers:
            self.deadlines.pop(number, None)
            self._latest.pop(number, None)
            self._deleted.pop(number, None)
            self.covered.discard(number)

    def update(
        self, version: Version, added: list[TableMeta], now: float, tick: Callable[[int], None]
    ) -> None:
        """Examine the next version and its new tables; ``tick`` is called between small steps."""
        options, sublevels = self._options, version.extent_index()
        late = now + options.purge_seconds / 2
        soon = min(late, now + PURGE_DELAY_SECONDS)
        if self._sequence < self._sequence_at_open:
            late = soon
        affected = self._newly_deleted(version, added, tick)
        short = short_lived_deletes(version.holes, self._lifetimes) if affected else None
        for number, lost_partition in affected.items():
            table = sublevels.tables[number]
            deleted = estimate_garbage(table, version.holes) or GarbageEstimate()
            self._deleted[number] = deleted.size
            if is_covered(table, version.holes):
                self.covered.add(number)
            is_forced = lost_partition and options.purge_partitions_at_once
            is_early = is_forced or deleted.is_worth_purging(table, options)
            self._schedule(number, soon if is_early else late)
            if short and self._is_short_lived_garbage(table, short, tick):
                self._schedule(number, now + SHORT_LIVED_PURGE_SECONDS)
            tick(0)
        overwritten_before = self._overwritten
        self._estimate_overwritten(sublevels, version.holes, tick)
        for number, size in self._overwritten.items():
            garbage = GarbageEstimate(size + self._deleted.get(number, 0))
            is_large = size >= options.table_bytes / OVERWRITTEN_RATIO
            is_early = is_large and garbage.is_worth_purging(sublevels.tables[number], options)
            self._schedule(number, soon if is_early else late)
        changed = {*affected, *dict(self._overwritten.items() - overwritten_before.items())}
        self._schedule_compacted(map(sublevels.tables.__getitem__, changed), now)
        self.reclaimable_bytes = round(sum(self._deleted.values(), sum(self._overwritten.values())))
        self._sequence = version.sequence

    def due(self, sublevels: Sublevels, now: float, free_bytes: float) -> list[TableMeta]:
        """Return the tables to rewrite now, those with the largest share of garbage first."""
        if self.lacks_space(free_bytes):
            now = math.inf
        numbers = set(self.overfull)
        if min(self.deadlines.values(), default=math.inf) <= now:
            numbers.update(number for number, time in self.deadlines.items() if time <= now)
        return sorted(
            map(sublevels.tables.__getitem__, sorted(numbers)),
            key=lambda table: math.ceil(_RANKS * self.live_bytes(table) / max(1, table.data_bytes)),
        )

    def lacks_space(self, free_bytes: float) -> bool:
        """Report whether the garbage exceeds `FREE_SPACE_SHARE`."""
        return self.reclaimable_bytes > FREE_SPACE_SHARE * free_bytes

    def live_bytes(self, table: TableMeta) -> float:
        """Estimate the bytes of a table that a merge must copy."""
        number = table.number
        return table.data_bytes - self._deleted.get(number, 0) - self._overwritten.get(number, 0)

    def may_be_replaced(self, inputs: tuple[TableMeta, ...]) -> bool:
        """Report whether to look for wholly overwritten inputs, whose removal copies nothing.

        Only a merge removes tombstones, so many tombstones rule this out.
        """
        return all(2 * table.tombstones <= table.entries for table in inputs) and any(
            2 * self._overwritten.get(table.number, 0) >= table.data_bytes
            and self._lifetimes.of_key(table.lower).is_compacted
            for table in inputs
        )

    def make_due(self, now: float) -> None:
        """Make all scheduled table rewrites due at time ``now``."""
        for number in self.deadlines:
            self._schedule(number, now)

    def _newly_deleted(
        self, version: Version, added: list[TableMeta], tick: Callable[[int], None]
    ) -> dict[int, bool]:
        """Return the tables affected by new range deletes, and whether each lost a partition."""
        sublevels = version.extent_index()
        # The output of a merge misses the deletes that were flushed while it ran.
        seen = min([self._sequence, *(table.clean for table in added)])
        found: dict[int, bool] = {}
        for start, stop, sequence in version.holes:
            if sequence > seen:
                is_whole = deletes_partition(start, stop, self._options)
                for table, _ in sublevels.overlapping(start, stop):
                    if table.clean < sequence:
                        found[table.number] = is_whole or found.get(table.number, False)
                tick(0)
        return found

    def _is_short_lived_garbage(
        self, table: TableMeta, holes: RangeTombstones, tick: Callable[[int], None]
    ) -> bool:
        """Report whether ``holes`` hide enough of a table's short-lived bytes for a rewrite."""
        assert self._options.key_partitioner is not None
        if (deleted := estimate_garbage(table, holes)) is None:
            return False
        sizes = partition_sizes([table], self._options.key_partitioner, tick)
        total = sum(sizes[each] for each in sizes if self._lifetimes.of_partition(each).is_short)
        return deleted.size >= SHORT_LIVED_GARBAGE_SHARE * total

    def _estimate_overwritten(
        self, sublevels: Sublevels, holes: RangeTombstones, tick: Callable[[int], None]
    ) -> None:
        """Assume that each update hides one entry, evenly spread over the live extents beneath."""
        self.below, self._overwritten = {}, {}
        updated: set[int] = set()
        update_bytes = 0
        for number in sorted(sublevels.heights, key=sublevels.recency):
            updates = sublevels.tables[number]
            beneath: Counter[TableMeta] = Counter()
            is_limited = self._lifetimes.of_key(updates.lower).is_compacted
            for table, index in dict.fromkeys(shadowed_by(sublevels, number)):
                is_deleted = table.number in self._deleted and _is_deleted(table, index, holes)
                beneath[table] += 0 if is_deleted else table.key_ranges.size(index)
                is_limited |= is_deleted
            entries = sum(t.entries * size / max(1, t.data_bytes) for t, size in beneath.items())
            share = updates.entries / max(entries, updates.entries)
            for table, size in beneath.items():
                hidden = min(share * size, self.live_bytes(table))
                self._overwritten[table.number] = self._overwritten.get(table.number, 0) + hidden
            self.below[number] = {table.number for table in beneath}
            if is_limited:
                update_bytes += updates.data_bytes
                updated |= self.below[number]
            tick(0)
        is_overfull = update_bytes > UPDATE_TABLES * self._options.table_bytes
        self.overfull = updated if is_overfull else set()

    def _schedule_compacted(self, changed: Iterable[TableMeta], now: float) -> None:
        """Schedule or postpone the early rewrite of compacted tables whose garbage has changed."""
        tables = [table for table in changed if self._lifetimes.of_key(table.lower).is_compacted]
        # The estimate is poor for a few entries of uneven sizes, and copying those is cheap.
        size = sum(table.data_bytes for table in tables)
        is_cheap = size <= self._options.table_bytes / COMPACTED_TABLE_RATIO
        live_share_max = 1 if is_cheap else 1 - COMPACTED_GARBAGE_SHARE
        for table in tables:
            if self.live_bytes(table) <= live_share_max * table.data_bytes:
                due = min(self._latest[table.number], now + COMPACTED_QUIET_SECONDS)
                self.deadlines[table.number] = due

    def _schedule(self, number: int, due: float) -> None:
        for times in (self.deadlines, self._latest):
            times[number] = min(due, times.get(number, due))
