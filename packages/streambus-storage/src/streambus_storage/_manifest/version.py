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

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

__all__ = ["TableMeta", "Version", "VersionEdit", "VersionError", "is_covered"]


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


@dataclass(frozen=True, slots=True)
class Version:
    """The set of tables and range deletes that make up the tree at one time.

    Attributes:
        levels: The tables of each level, newest first in level 0 and in key order in deeper levels.
        holes: The range tombstones that still cover entries in the tables.
        sequence: Everything up to this sequence number is in the tables.
        sublevels: The index of the tables' extents; None if no table has extents.
    """

    levels: tuple[tuple[TableMeta, ...], ...] = ((),) * LEVELS
    holes: RangeTombstones = field(default_factory=RangeTombstones)
    sequence: int = 0
    sublevels: Sublevels | None = field(default=None, compare=False, repr=False)

    def extent_index(self) -> Sublevels:
        """Return the index of the tables' key ranges, building it if `sublevels` is None."""
        return self.sublevels or Sublevels.of(self.tables())

    def tables(self) -> Iterator[tuple[int, TableMeta]]:
        """Yield (level, table) for all tables, newest level first."""
        for level, tables in enumerate(self.levels):
            for table in tables:
                yield level, table

    def level_bytes(self, level: int) -> int:
        """Return the size of all tables of a level."""
        return sum(table.total_bytes for table in self.levels[level])

    def value_log_segments(self) -> set[int]:
        """Return the numbers of the log segments in which tables have values."""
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
        if self.sublevels is not None:
            return [table for _, table in self.tables() if is_covered(table, self.holes)]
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
        levels = list(self.levels)
        removed = set(edit.removed)
        missing = removed - {table.number for _, table in self.tables()} if removed else set()
        if missing:
            raise VersionError(f"cannot remove unknown tables {sorted(missing)}")
        if removed:
            levels = [tuple(t for t in tables if t.number not in removed) for tables in levels]
        for level in range(LEVELS):
            added = [table for target_level, table in edit.added if target_level == level]
            if not added:
                continue
            if level == 0:
                joined = sorted((*levels[0], *added), key=lambda table: table.number, reverse=True)
            else:
                joined = sorted((*levels[level], *added), key=lambda table: table.lower)
                for left, right in itertools.pairwise(joined):
                    if right.lower < left.upper:
                        raise VersionError(
                            f"tables {left.number} and {right.number} overlap in level {level}"
                        )
            levels[level] = tuple(joined)
        sequence = self.sequence if edit.sequence is None else edit.sequence
        if sequence < self.sequence:
            raise VersionError(f"the flushed sequence number would decrease to {sequence}")
        tombstones = self.holes.add_ranges(edit.deleted, sequence)
        changed = Version(tuple(levels), tombstones, sequence)
        if self.sublevels is None:
            if any(table.extents for _, table in edit.added):
                changed = replace(changed, sublevels=Sublevels.of(changed.tables(), edit.order))
        elif any(table.extents for _, table in changed.tables()):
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
