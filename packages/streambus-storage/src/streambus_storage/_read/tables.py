"""`Tables`: the tables of one version, arranged for lookups and scans."""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING

from streambus_storage._memtable.range_tombstones import Range, contains_key, subtract_ranges, union
from streambus_storage._merge import Slice, Source
from streambus_storage._options import LEVELS
from streambus_storage._read.read_budget import ReadBudget
from streambus_storage._read.table_cache import TableCache, TableMap
from streambus_storage._sstable.data_block import MISSING, Missing
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._sstable.data_block import StoredValue
    from streambus_storage._sstable.reader import Table


class ReadOptions(NamedTuple):
    """The options for reading sources.

    Attributes:
        few: Entries of each source's first slice; 0 for a whole block.
        reverse: From the largest key to the least.
        keep: Put blocks into the cache.
    """

    few: int = 0
    reverse: bool = False
    keep: bool = True


class Level(NamedTuple):
    """The tables of a level below 0, ordered by key, with their upper bounds for bisection."""

    uppers: list[bytes]
    tables: list[Table]


class Tables:
    """A version with its open tables. Immutable.

    Attributes:
        version: The version whose tables are read.
        level0: Tables of level 0, newest first.
        levels: The non-empty levels below it, newest first.
        oldest_first: The lower bounds, upper bounds and tables of each non-empty level, where each
            table of level 0 is a level of its own.
        read_budget: Counts what level 0 costs short scans; None if that level is empty.
        deleted_by_table: The key ranges hidden by range deletes, by table number, for affected
            tables only.
        by_number: All tables.
        sublevels: The version's index of extents, if it has one. Reads then use only this index,
            and ``level0``, ``levels`` and ``holes`` are empty.
    """

    __slots__ = (
        "by_number",
        "deleted_by_table",
        "level0",
        "levels",
        "oldest_first",
        "read_budget",
        "sublevels",
        "version",
    )

    def __init__(self, version: Version, cache: TableCache) -> None:
        self.version = version
        self.by_number = TableMap(version.by_number(), cache)
        self.sublevels = version.sublevels
        self.level0: list[Table] = []
        self.levels: list[Level] = []
        self.oldest_first: list[tuple[list[bytes], list[bytes], list[Table]]] = []
        self.read_budget: ReadBudget | None = None
        self.deleted_by_table: dict[int, list[Range]] = {}
        if self.sublevels is None:
            self._arrange_levels()

    def _arrange_levels(self) -> None:
        version = self.version
        rows = [[self.by_number.keep(meta.number) for meta in tables] for tables in version.levels]
        self.level0 = rows[0]
        self.levels = [
            Level([table.upper for table in rows[level]], rows[level])
            for level in range(1, LEVELS)
            if rows[level]
        ]
        for uppers, tables in reversed(self.levels):
            self.oldest_first.append(([table.lower for table in tables], uppers, tables))
        for table in reversed(self.level0):
            self.oldest_first.append(([table.lower], [table.upper], [table]))
        if self.level0:
            sizes = [level.bytes for level in version.totals if level.tables]
            self.read_budget = ReadBudget(sum(sizes[:2]))
        if version.holes:
            for _, meta in version.tables():
                if holes := version.deleted_ranges(meta):
                    self.deleted_by_table[meta.number] = holes

    def find(self, key: bytes) -> tuple[Table | None, StoredValue]:
        """Return the newest table that contains ``key`` and its stored value, or (None, None)."""
        holes = self.deleted_by_table
        for table in self.level0:
            if table.lower <= key < table.upper:
                if holes:
                    found = self._get_unless_deleted(table, key)
                else:  # most keys are in an older table
                    found = table.get(key, filter_first=True)
                if found is not MISSING:
                    return table, found  # type: ignore[return-value]  # MISSING is a singleton
        for uppers, tables in self.levels:
            at = bisect_right(uppers, key)
            if at < len(tables):
                table = tables[at]
                if table.lower <= key:
                    found = self._get_unless_deleted(table, key) if holes else table.get(key)
                    if found is not MISSING:
                        return table, found  # type: ignore[return-value]  # as above
        return (None, None) if self.sublevels is None else self._find_in(self.sublevels, key)

    def _find_in(self, sublevels: Sublevels, key: bytes) -> tuple[Table | None, StoredValue]:
        deleted = self.version.holes.covering_sequence(key)
        for meta in sublevels.tables_containing(key):
            if deleted <= meta.clean:
                table = self.by_number[meta.number]
                found = table.get(key)
                if not isinstance(found, Missing):
                    return table, found
        return None, None

    def deleted_ranges(self, table: Table) -> list[Range]:
        """Return the ranges of a table that range deletes hide."""
        if self.sublevels is None:
            return self.deleted_by_table.get(table.number, [])
        return self.version.deleted_ranges(table.meta)

    def _get_unless_deleted(self, table: Table, key: bytes) -> StoredValue | Missing:
        holes = self.deleted_by_table.get(table.number)
        if holes is not None and contains_key(holes, key):
            return MISSING
        return table.get(key)

    def sources(
        self, start: bytes, stop: bytes, deleted: list[Range], options: ReadOptions
    ) -> Iterator[Source]:
        """Yield the tables as sources of [start, stop) without ``deleted``, newest first."""
        if self.sublevels is not None:
            for walk in self.sublevels.iter_sublevels(start, stop, reverse=options.reverse):
                yield Source(start, stop, partial(self._scan_extents, walk, deleted, options))
        for table in self.level0:
            if table.lower < stop and start < table.upper:
                yield self._source([table], start, stop, deleted, options)
        for uppers, tables in self.levels:
            first = bisect_right(uppers, start)
            last = first
            while last < len(tables) and tables[last].lower < stop:
                last += 1
            if first < last:
                yield self._source(tables[first:last], start, stop, deleted, options)

    def _scan_extents(
        self,
        walk: Iterator[tuple[TableMeta, bytes, bytes]],
        deleted: list[Range],
        options: ReadOptions,
    ) -> Iterator[Slice]:
        """Yield the slices of a sublevel's extents in order, skipping deleted ranges."""
        first_count, reverse, fill_cache = options
        holes = self.version.holes
        for meta, start, stop in walk:
            table = self.by_number[meta.number]
            ranges = subtract_ranges(
                start, stop, union(holes.deleted_after(meta.clean, start, stop), deleted)
            )
            for low, high in reversed(ranges) if reverse else ranges:
                yield from table.slices(low, high, first_count, reverse=reverse, keep=fill_cache)

    def _source(
        self,
        chain: list[Table],
        start: bytes,
        stop: bytes,
        deleted: list[Range],
        options: ReadOptions,
    ) -> Source:
        low, high = max(start, chain[0].lower), min(stop, chain[-1].upper)
        return Source(low, high, lambda: self._scan_tables(chain, low, high, deleted, options))

    def source(self, chain: list[Table], start: bytes, stop: bytes) -> Source:
        """Return disjoint tables as one source, for compaction: blocks are not cached."""
        return self._source(chain, start, stop, [], ReadOptions(keep=False))

    def _scan_tables(
        self,
        chain: list[Table],
        start: bytes,
        stop: bytes,
        deleted: list[Range],
        options: ReadOptions,
    ) -> Iterator[Slice]:
        """Yield the slices of disjoint tables in order, skipping deleted ranges."""
        first_count, reverse, fill_cache = options
        for table in reversed(chain) if reverse else chain:
            begin, end = max(start, table.lower), min(stop, table.upper)
            tombstones = self.version.holes
            holes = (
                tombstones.deleted_after(table.meta.clean, begin, end) if tombstones.starts else []
            )
            ranges = subtract_ranges(begin, end, union(holes, deleted))
            for low, high in reversed(ranges) if reverse else ranges:
                yield from table.slices(
                    low, high, first_count, reverse=reverse, keep=fill_cache, in_bulk=True
                )
                first_count = 0
