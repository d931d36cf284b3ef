"""`Version`: which tables make up the tree, immutable and pure.

Rules:

- Level 0 is ordered newest first, and its tables may overlap. Every deeper level is ordered by
  key, and its tables are disjoint. If two tables hold the same key, the version in the lower
  numbered level is newer.
- A table holds one version of a key at most. Older versions live only in memtables and tables
  that a snapshot still holds on to.
- ``holes`` are the range deletes. A hole with sequence s hides its range in all older tables, whose
  ``clean`` is less than s.
- A table fully covered by holes is dropped without being read, unless it is being compacted.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from streambus_storage._manifest.sublevels import SortedExtents, Sublevels
from streambus_storage._manifest.table_meta import TableMeta
from streambus_storage._memtable.range_tombstones import (
    Range,
    RangeTombstones,
    covers,
    subtract_ranges,
)
from streambus_storage._options import LEVELS
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

__all__ = ["TableMeta", "Version", "VersionEdit", "VersionError", "is_covered"]

_TABLES_PER_SEEK = 32
"""Finding the tables under one range delete costs as much as examining this many tables."""


@dataclass(slots=True)
class VersionEdit:
    """The difference between a version and the next.

    Attributes:
        added: (level, table) to add.
        removed: Numbers of tables to remove. A number both removed and added is moved.
        deleted: The key ranges of new range deletes, which get the sequence number `sequence`.
        sequence: The highest sequence number that has been flushed to tables, or None if unchanged.
        order: The sorted extents of the next version, if they are known.
    """

    added: list[tuple[int, TableMeta]] = field(default_factory=list)
    removed: list[int] = field(default_factory=list)
    deleted: list[Range] = field(default_factory=list)
    sequence: int | None = None
    order: SortedExtents | None = None


class VersionError(Exception):
    """An edit is inconsistent with its version, because of a corrupt manifest or a bug."""


class LevelTotals(NamedTuple):
    """Sums over the tables of a level. Each edit updates them, so that reading them is O(1).

    Attributes:
        tables: The number of tables.
        bytes: Their size, including their values in the value log.
        entries: Their entries, deletes included.
        tombstones: Their deletes.
        indexed: The number of tables whose extents are recorded.
        with_value_log: The number of tables that have values in the value log.
        first_tier_extents: The number of extents in the tables of tier 0.
    """

    tables: int = 0
    bytes: int = 0
    entries: int = 0
    tombstones: int = 0
    indexed: int = 0
    with_value_log: int = 0
    first_tier_extents: int = 0

    def plus(self, tables: list[TableMeta], sign: int = 1) -> LevelTotals:
        """Return the totals with these tables; without them if ``sign`` is -1."""
        recorded = [table.extents for table in tables if table.extents is not None]
        return LevelTotals(
            self.tables + sign * len(tables),
            self.bytes + sign * sum(table.total_bytes for table in tables),
            self.entries + sign * sum(table.entries for table in tables),
            self.tombstones + sign * sum(table.tombstones for table in tables),
            self.indexed + sign * len(recorded),
            self.with_value_log + sign * sum(table.log is not None for table in tables),
            self.first_tier_extents + sign * sum(len(each) for each in recorded if not each.tier),
        )


@dataclass(frozen=True, slots=True)
class Version:
    """The set of tables and range deletes that make up the tree at one time.

    Attributes:
        levels: The tables of each level, newest first in level 0 and in key order in deeper levels.
        holes: The range tombstones that still cover entries in the tables.
        sequence: Everything up to this sequence number is in the tables.
        sublevels: The index of the tables' extents; None if no table has extents.
        totals: The sums over each level.
    """

    levels: tuple[tuple[TableMeta, ...], ...] = ((),) * LEVELS
    holes: RangeTombstones = field(default_factory=RangeTombstones)
    sequence: int = 0
    sublevels: Sublevels | None = field(default=None, compare=False, repr=False)
    totals: tuple[LevelTotals, ...] = field(default=(LevelTotals(),) * LEVELS, compare=False)

    def extent_index(self) -> Sublevels:
        """Return the index of the tables' key ranges, building it if `sublevels` is None."""
        return self.sublevels or Sublevels.of(self.tables())

    def tables(self) -> Iterator[tuple[int, TableMeta]]:
        """Yield (level, table) for all tables, newest level first."""
        for level, tables in enumerate(self.levels):
            for table in tables:
                yield level, table

    def by_number(self) -> Mapping[int, TableMeta]:
        """Return all tables by number. Cost: O(1) with `sublevels`, otherwise O(tables)."""
        if self.sublevels is not None:
            return self.sublevels.tables
        return {table.number: table for _, table in self.tables()}

    def level_bytes(self, level: int) -> int:
        """Return the size of all tables of a level."""
        return self.totals[level].bytes

    def value_log_segments(self) -> set[int]:
        """Return the numbers of the log segments in which tables have values."""
        if not any(level.with_value_log for level in self.totals):
            return set()
        return {table.log.segment for _, table in self.tables() if table.log is not None}

    def overlapping(self, level: int, start: bytes, stop: bytes) -> list[TableMeta]:
        """Return the tables of a level that overlap [start, stop), in the level's order."""
        tables = self.levels[level]
        if level == 0:
            return [table for table in tables if table.overlaps(start, stop)]
        first = bisect_right(tables, start, key=lambda table: table.upper)
        last = bisect_left(tables, stop, key=lambda table: table.lower)
        return list(tables[first:last])

    def is_empty_between(self, start: bytes, stop: bytes, levels: Iterable[int]) -> bool:
        """Report whether no table of these levels shares a key with [start, stop)."""
        return not any(self.overlapping(level, start, stop) for level in levels)

    def deleted_ranges(self, table: TableMeta) -> list[Range]:
        """Return the ranges of a table that range deletes hide."""
        if not self.holes:
            return []
        return self.holes.deleted_after(table.clean, table.lower, table.upper)

    def covered_tables(self) -> list[TableMeta]:
        """Return the tables that are fully covered by range deletes."""
        if not self.holes:
            return []
        if (index := self.sublevels) is not None:
            tables: Iterable[TableMeta] = index.tables.values()
            if len(self.holes) * _TABLES_PER_SEEK < len(index.tables):
                tables = (
                    t for start, stop, _ in self.holes for t in index.starting_in(start, stop)
                )
            return [table for table in tables if is_covered(table, self.holes)]
        return [
            table
            for _, table in self.tables()
            if self.holes.covering_sequence(table.lower) > table.clean
            and covers(self.deleted_ranges(table), table.lower, table.upper)
        ]

    def apply(self, edit: VersionEdit) -> Version:
        """Return the next version.

        Raises:
            VersionError: The edit removes a table that does not exist, or adds an overlap below
                level 0.
        """
        levels, totals = list(self.levels), list(self.totals)
        removed, missing = set(edit.removed), set(edit.removed)
        for level in range(LEVELS):
            if missing:
                levels[level], found = _without(level, levels[level], missing)
                totals[level] = totals[level].plus(found, -1)
                missing -= {table.number for table in found}
            if added := [table for target_level, table in edit.added if target_level == level]:
                levels[level] = _joined(level, levels[level], added)
                totals[level] = totals[level].plus(added)
        if missing:
            raise VersionError(f"cannot remove unknown tables {sorted(missing)}")
        sequence = self.sequence if edit.sequence is None else edit.sequence
        if sequence < self.sequence:
            raise VersionError(f"the flushed sequence number would decrease to {sequence}")
        tombstones = self.holes.add_ranges(edit.deleted, sequence)
        changed = Version(tuple(levels), tombstones, sequence, totals=tuple(totals))
        if any(level.indexed for level in totals):
            if self.sublevels is None:
                changed = replace(changed, sublevels=Sublevels.of(changed.tables(), edit.order))
            else:
                changed = replace(changed, sublevels=self.sublevels.with_edit(removed, edit.added))
        if tombstones and (removed or edit.deleted or not any(self.levels)):
            return replace(changed, holes=changed.live_range_tombstones())
        return changed

    def live_range_tombstones(self) -> RangeTombstones:
        """Return the range tombstones that still cover older tables."""
        if (sublevels := self.sublevels) is not None:
            return RangeTombstones(
                (start, stop, sequence)
                for start, stop, sequence in self.holes
                if any(table.clean < sequence for table, _ in sublevels.overlapping(start, stop))
            )
        return RangeTombstones(
            row
            for row in self.holes
            if any(
                table.clean < row[2]
                for level in range(LEVELS)
                for table in self.overlapping(level, row[0], row[1])
            )
        )


def _newest_first(table: TableMeta) -> int:
    return -table.number


def _without(
    level: int, tables: tuple[TableMeta, ...], numbers: set[int]
) -> tuple[tuple[TableMeta, ...], list[TableMeta]]:
    """Return a level without the tables that have these numbers, and those tables."""
    positions: Iterable[int] = range(len(tables))
    if level == 0:
        positions = {bisect_left(tables, -n, key=_newest_first) for n in numbers} - {len(tables)}
    kept = list(tables)
    found = [kept.pop(at) for at in sorted(positions, reverse=True) if kept[at].number in numbers]
    return tuple(kept), found


def _joined(
    level: int, tables: tuple[TableMeta, ...], added: list[TableMeta]
) -> tuple[TableMeta, ...]:
    """Return a level with more tables; raises as `Version.apply`."""
    if level == 0:
        older = bisect_right(tables, max(map(_newest_first, added)), key=_newest_first)
        return tuple(sorted((*tables[:older], *added), key=_newest_first)) + tables[older:]
    joined = sorted((*tables, *added), key=lambda table: table.lower)
    for left, right in itertools.pairwise(joined):
        if right.lower < left.upper:
            raise VersionError(f"tables {left.number} and {right.number} overlap in level {level}")
    return tuple(joined)


def is_covered(table: TableMeta, holes: RangeTombstones) -> bool:
    """Report whether range tombstones cover every key range that a table occupies."""
    if (
        min(holes.covering_sequence(table.lower), holes.covering_sequence(table.upper[:-1]))
        <= table.clean
    ):
        return False
    left = subtract_ranges(
        table.lower, table.upper, holes.deleted_after(table.clean, table.lower, table.upper)
    )
    return not any(table.key_ranges.overlapping(start, stop) for start, stop in left)
