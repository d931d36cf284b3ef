"""`Sublevels`: an in-memory index of the key ranges (extents) that tables occupy.

The index is derived from the tables of a version. A clean close saves its order (`SortedExtents`),
so that the next open need not sort.

Rules:

- A sublevel is a sorted run of disjoint extents, so a reader bisects it like a level.
- A table lies one sublevel above the highest older table whose extents overlap its own. Appends
  overlap nothing, so nearly all tables of a tree of logs lie in the lowest sublevel.
- An extent is referred to by one integer: its table's number and its index in that table.
"""

from __future__ import annotations

import mmap
from array import array
from bisect import bisect_left, bisect_right
from operator import le
from typing import TYPE_CHECKING

from streambus_storage._keys import END_OF_KEYS
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from streambus_storage._manifest.extents import Extents
    from streambus_storage._manifest.table_meta import TableMeta

_INDEX_BITS = 24
INDEX_MAX = (1 << _INDEX_BITS) - 1
"""The highest index of an extent in its table."""

_INSERTS_MAX = 512
"""With more new tables than this, sorting all extents again is faster than inserting."""

_SAMPLE_STEP = 127
_WINDOW_SAMPLES = 64
"""Extents are unpacked and sorted in windows of this many samples, or about 8,000 extents."""

_FILTER_STEP = 1024
"""Extents are removed from a run in steps of this many, which bounds temporary memory."""

_FILTERED_PER_SEEK = 256
"""A seek for one extent costs as much as filtering this many."""

_FENCES_MAX = 2048
_SEEKS_BEFORE_FENCES = 64
"""Number of seeks in a sorted run before a sparse index (`_Run.fences`) is built for the run.

Building the index costs about this many seeks, and many runs are replaced sooner.
"""

_MAPPED_BYTES_MIN = 128 << 10
"""Larger runs get their own memory mapping. Each flush replaces one, which fragments a heap."""


class _Run:
    """Disjoint extents in key order. A run changes only while its index is being built.

    Attributes:
        references: The extents.
        fences: The ends of evenly spaced extents, unpacked, so that most of a seek runs in C.
        seeks: The number of seeks made before ``fences`` was built.
    """

    __slots__ = ("_buffer", "fences", "references", "seeks")

    def __init__(self, capacity: int) -> None:
        size = 8 * capacity
        is_small = size < _MAPPED_BYTES_MIN
        memory = bytearray(size) if is_small else mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
        self._buffer = memoryview(memory).cast("Q")
        self._resize(0)

    def _resize(self, length: int) -> None:
        self.references = self._buffer[:length]
        self.fences: list[bytes] | None = None
        self.seeks = 0

    def extend(self, references: memoryview | array[int]) -> None:
        """Append extents."""
        length = len(self.references)
        self._resize(length + len(references))
        self.references[length:] = references

    def insert(self, number: int, positions: list[int]) -> None:
        """Insert each extent of a table before the given position."""
        buffer, end = self._buffer, len(self.references)
        self._resize(end + len(positions))
        for index in reversed(range(len(positions))):
            at = positions[index]
            buffer[at + index + 1 : end + index + 1] = buffer[at:end]
            buffer[at + index] = number << _INDEX_BITS | index
            end = at


class SortedExtents(NamedTuple):
    """The result of sorting the extents of a set of tables; valid only for that set.

    Attributes:
        lowest: References to the extents of the lowest sublevel, in key order.
        upper_tables: The numbers of the tables in the other sublevels.
    """

    lowest: array[int]
    upper_tables: list[int]


class Sublevels:
    """The extents of a set of tables, in sorted runs. Immutable once built.

    Attributes:
        tables: All tables, by number.
        heights: Maps table numbers to sublevels. Tables in the lowest sublevel are omitted.
    """

    __slots__ = ("_capacity", "_extents", "_levels", "_runs", "heights", "tables")

    def __init__(self) -> None:
        self.tables: dict[int, TableMeta] = {}
        self.heights: dict[int, int] = {}
        self._extents: dict[int, Extents] = {}
        self._levels: dict[int, int] = {}  # omits the tables of level 0
        self._capacity = 0  # the number of extents in all tables
        self._runs = [_Run(0)]  # oldest first

    @classmethod
    def of(
        cls, tables: Iterable[tuple[int, TableMeta]], order: SortedExtents | None = None
    ) -> Sublevels:
        """Index tables, given with their levels. Without ``order``, this sorts all extents."""
        index = cls()
        index._register(tables)
        if order is None or not index._restore(order):
            index._build()
        return index

    def order(self) -> SortedExtents:
        """Return the order from which `of` restores this index."""
        lowest = array("Q")
        lowest.frombytes(self._runs[0].references.cast("B"))
        return SortedExtents(lowest, sorted(self.heights))

    def with_edit(
        self, removed: Collection[int], added: Collection[tuple[int, TableMeta]] = ()
    ) -> Sublevels:
        """Return the index after an edit. Cost: a bisection for each new or overlapping extent."""
        if not (removed or added):
            return self
        index = Sublevels()
        index._derive(self, set(removed), added)
        return index

    @property
    def depth(self) -> int:
        """The number of sorted runs (sublevels) above the lowest; 0 if no tables overlap."""
        return len(self._runs) - 1

    @property
    def extent_count(self) -> int:
        """The total number of key ranges (extents) that the tables occupy."""
        return sum(len(run.references) for run in self._runs)

    def recency(self, number: int) -> tuple[int, int]:
        """Return a sort key that orders overlapping tables from oldest to newest."""
        return -self._levels.get(number, 0), number

    def tables_containing(self, key: bytes) -> Iterator[TableMeta]:
        """Yield the tables whose occupied key ranges (extents) contain ``key``, newest first."""
        for run in reversed(self._runs):
            at = self._seek(run, key)
            if at < len(run.references) and self._lower(run.references[at]) <= key:
                yield self.tables[run.references[at] >> _INDEX_BITS]

    def overlapping(self, start: bytes, stop: bytes) -> Iterator[tuple[TableMeta, int]]:
        """Yield the table and index of each extent that overlaps [start, stop)."""
        for run in self._runs:
            for at in range(self._seek(run, start), len(run.references)):
                if self._lower(run.references[at]) >= stop:
                    break
                yield self.tables[run.references[at] >> _INDEX_BITS], run.references[at] & INDEX_MAX

    def starting_in(self, start: bytes, stop: bytes) -> Iterator[TableMeta]:
        """Yield the tables whose first key is in [start, stop)."""
        for run in self._runs:
            first = bisect_left(run.references, start, key=self._lower)
            end = bisect_left(run.references, stop, first, key=self._lower)
            for reference in run.references[first:end]:
                if not reference & INDEX_MAX:
                    yield self.tables[reference >> _INDEX_BITS]

    def iter_sublevels(
        self, start: bytes, stop: bytes, *, reverse: bool
    ) -> Iterator[Iterator[tuple[TableMeta, bytes, bytes]]]:
        """Yield one iterator per sorted run (sublevel), newest first.

        Each iterator yields (table, lower, upper) for the run's key ranges within [start, stop).
        """
        for run in reversed(self._runs):
            if (
                run.references
                and start < self._upper(run.references[-1])
                and self._lower(run.references[0]) < stop
            ):
                yield self._walk(run, start, stop, reverse)

    def region(self, key: bytes) -> tuple[bool, bytes]:
        """Return whether a table's key range contains ``key``, and where that range or gap ends."""
        end = END_OF_KEYS
        for run in self._runs:
            at = self._seek(run, key)
            if at < len(run.references):
                lower = self._lower(run.references[at])
                if lower <= key:
                    return True, min(end, self._upper(run.references[at]))
                end = min(end, lower)
        return False, end

    def _walk(
        self, run: _Run, start: bytes, stop: bytes, reverse: bool
    ) -> Iterator[tuple[TableMeta, bytes, bytes]]:
        if reverse:
            last = self._seek(run, stop)
            if last == len(run.references) or self._lower(run.references[last]) >= stop:
                last -= 1
            positions = range(last, -1, -1)
        else:
            positions = range(self._seek(run, start), len(run.references))
        for at in positions:
            low, high = (
                max(start, self._lower(run.references[at])),
                min(stop, self._upper(run.references[at])),
            )
            if low >= high:
                return
            yield self.tables[run.references[at] >> _INDEX_BITS], low, high

    def _seek(self, run: _Run, key: bytes) -> int:
        """Return the position of the first extent that ends after ``key``."""
        step = len(run.references) // _FENCES_MAX + 1
        if run.fences is None:
            run.seeks += 1
            if run.seeks < _SEEKS_BEFORE_FENCES:
                return bisect_right(run.references, key, key=self._upper)
            run.fences = list(map(self._upper, run.references[step - 1 :: step]))
        low = step * bisect_right(run.fences, key)
        return bisect_right(
            run.references, key, low, min(len(run.references), low + step - 1), key=self._upper
        )

    def _lower(self, reference: int) -> bytes:
        return self._extents[reference >> _INDEX_BITS].lower(reference & INDEX_MAX)

    def _upper(self, reference: int) -> bytes:
        return self._extents[reference >> _INDEX_BITS].upper(reference & INDEX_MAX)

    # -- building --------------------------------------------------------------------------

    def _register(self, tables: Iterable[tuple[int, TableMeta]]) -> None:
        for level, table in tables:
            self.tables[table.number] = table
            extents = self._extents[table.number] = table.key_ranges
            self._capacity += len(extents)
            if level:
                self._levels[table.number] = level

    def _derive(
        self, before: Sublevels, removed: set[int], added: Collection[tuple[int, TableMeta]]
    ) -> None:
        """Keep the lowest sublevel of ``before``, and insert all other tables."""
        self.tables, self._extents = before.tables.copy(), before._extents.copy()
        self._levels, self._capacity = before._levels.copy(), before._capacity
        for number in removed:
            del self.tables[number]
            self._capacity -= len(self._extents.pop(number))
            self._levels.pop(number, None)
        self._register(added)
        self._runs = [self._new_run()]
        before._copy_without(before._runs[0], removed - before.heights.keys(), self._runs[0])
        pending = (before.heights.keys() - removed) | {table.number for _, table in added}
        if len(added) > _INSERTS_MAX or not all(
            map(self._insert, sorted(pending, key=self.recency))
        ):
            self._build()

    def _restore(self, order: SortedExtents) -> bool:
        """Build the index from a saved order; return False if it does not fit the tables."""
        upper = set(order.upper_tables)
        if not upper <= self.tables.keys():
            return False
        if len(order.lowest) + sum(len(self._extents[each]) for each in upper) != self._capacity:
            return False
        self._runs = [self._new_run()]
        self._runs[0].extend(order.lowest)
        return all(map(self._insert, sorted(upper, key=self.recency)))

    def _build(self) -> None:
        """Build the index from scratch, placing each table above the older tables it overlaps."""
        run = self._new_run()
        upper_tables: set[int] = set()
        max_upper = b""  # the largest upper bound of the preceding extents
        open_extents: list[tuple[bytes, int]] = []  # the ends and references of earlier extents
        for references, lowers, uppers in _windows(self._extents):
            order = sorted(range(len(lowers)), key=lowers.__getitem__)
            run.extend(array("Q", [references[at] for at in order]))
            ends = [max_upper] + [uppers[at] for at in order]
            if all(map(le, ends, [lowers[at] for at in order])):
                del order[:-1]  # nothing overlaps, so only the last extent matters
            for at in order:
                if max_upper <= lowers[at]:
                    max_upper = uppers[at]
                    open_extents = [(max_upper, references[at])]
                    continue
                max_upper = max(max_upper, uppers[at])
                open_extents = [one for one in open_extents if one[0] > lowers[at]]
                open_extents.append((uppers[at], references[at]))
                numbers = [reference >> _INDEX_BITS for _, reference in open_extents]
                upper_tables.update(sorted(numbers, key=self.recency)[1:])
        self._runs, self.heights = [self._new_run()], {}
        self._copy_without(run, upper_tables, self._runs[0])
        for number in sorted(upper_tables, key=self.recency):
            self._insert(number)

    def _copy_without(self, run: _Run, numbers: set[int], target: _Run) -> None:
        """Copy ``run``, except the extents of some tables."""
        source, copied = run.references, 0
        for first, stop in self._spans(run, [self._extents[number] for number in numbers]):
            target.extend(source[copied:first])
            for at in range(first, stop, _FILTER_STEP):
                part = source[at : min(stop, at + _FILTER_STEP)]
                target.extend(
                    array("Q", [one for one in part if one >> _INDEX_BITS not in numbers])
                )
            copied = stop
        target.extend(source[copied:])

    def _spans(self, run: _Run, tables: list[Extents]) -> list[tuple[int, int]]:
        """Return sorted, disjoint ranges of positions that include all extents of some tables."""
        if not tables:
            return []

        def span(low: bytes, high: bytes) -> tuple[int, int]:
            first = bisect_left(run.references, low, key=self._lower)
            return first, bisect_right(run.references, high, first, key=self._lower)

        first, stop = span(
            min(each.lower(0) for each in tables), max(each.lower(len(each) - 1) for each in tables)
        )
        if stop - first <= _FILTERED_PER_SEEK * sum(map(len, tables)):
            return [(first, stop)]
        return sorted({span(lower, lower) for each in tables for lower, _ in each.ranges()})

    def _new_run(self, placed: int = 0) -> _Run:
        """Return an empty run with room for all extents but ``placed``."""
        return _Run(self._capacity - placed)

    def _insert(self, number: int) -> bool:
        """Place a table above all tables it overlaps; return False if any of those is newer."""
        ranges = self._extents[number].ranges()
        height, positions = len(self._runs), [0] * len(ranges)
        while height and (free := self._insert_positions(self._runs[height - 1], ranges)):
            height, positions = height - 1, free
        if height:
            below = {table.number for each in ranges for table, _ in self.overlapping(*each)}
            if max(map(self.recency, below)) > self.recency(number):
                return False
            self.heights[number] = height
        if height == len(self._runs):
            self._runs.append(self._new_run(self.extent_count))
        self._runs[height].insert(number, positions)
        return True

    def _insert_positions(self, run: _Run, ranges: list[tuple[bytes, bytes]]) -> list[int] | None:
        """Return each range's insertion index in ``run``, or None if any range overlaps the run."""
        positions = []
        for start, stop in ranges:
            at = self._seek(run, start)
            if at < len(run.references) and self._lower(run.references[at]) < stop:
                return None
            positions.append(at)
        return positions


def _windows(tables: dict[int, Extents]) -> Iterator[tuple[list[int], list[bytes], list[bytes]]]:
    """Yield the references and bounds of the extents that begin in consecutive key ranges."""
    samples: list[bytes] = []
    skipped = 0
    for extents in tables.values():
        samples += map(extents.lower, range(skipped, len(extents), _SAMPLE_STEP))
        skipped = (skipped - len(extents)) % _SAMPLE_STEP
    limits = [*sorted(samples)[_WINDOW_SAMPLES::_WINDOW_SAMPLES], END_OF_KEYS]
    windows = [array("Q") for _ in limits]  # flat triples: table number, first index, stop index
    for number, extents in tables.items():
        lowers, first = extents.bounds(0, len(extents))[::2], 0
        while first < len(lowers):
            window = bisect_right(limits, lowers[first])
            stop = bisect_left(lowers, limits[window], first)
            windows[window].extend((number, first, stop))
            first = stop
    for triples in windows:
        references: list[int] = []
        bounds: list[bytes] = []
        for number, first, stop in zip(triples[::3], triples[1::3], triples[2::3], strict=True):
            base = number << _INDEX_BITS
            references += range(base + first, base + stop)
            bounds += tables[number].bounds(first, stop)
        yield references, bounds[::2], bounds[1::2]
