"""Picking for tiered compaction: decides the next merge, and does no I/O.

Appended entries hide nothing, so their tables can stay as they were flushed. In order of
preference, tables are merged because:

1. `level0_trigger` sublevels of updates lie above the lowest, which slows reads.
2. The purge policy wants their deleted or overwritten entries removed; see `garbage`.
3. `SMALL_TABLES_TRIGGER` small tables of one lifetime class have similar sizes.
4. A tier has nearly `extents_max` small extents. Merging its oldest tables joins the extents of
   each partition, and gives large partitions their own files. The output is in the next tier.

The output of a merge becomes the newest data of level 0. So the inputs include every newer table
that overlaps one of them. Older tables are left alone. Large jobs take many merges, each of at
most `MERGE_TABLES`.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from streambus_storage._tiered.garbage import PurgeSchedule
from streambus_storage._tiered.lifetimes import COMPACTED_TABLE_RATIO
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._options import Options
    from streambus_storage._tiered.lifetimes import Lifetime, Lifetimes

MERGE_TABLES = 4
"""A merge reads up to this many times `table_bytes`, and needs as much free space."""

PURGE_TABLES = 2
"""The input limit of a merge that frees space, as a multiple of `table_bytes`.

The limit is low because the disk may be nearly full.
"""

INPUTS_MAX = 128
"""Maximum input tables per merge. Each needs a descriptor, and an index and block in memory."""

SMALL_TABLES_TRIGGER = 16
"""Number of similarly sized small tables that triggers a merge.

This is also the size ratio between adjacent size classes.
"""

SMALL_TABLE_RATIO = 6
"""A table counts as small if its size is below `table_bytes` divided by this value.

With a `table_bytes` of 64 MiB, that corresponds to more than 96 tables per GiB.
"""

TINY_TABLE_RATIO = 48
"""Replaces `SMALL_TABLE_RATIO` in a tree that has lifetime classes and up to `TABLES_MAX` tables.

The classes divide each flush into small tables. Merging them all would write every entry again.
"""

TABLES_MAX = 32_768

SMALL_EXTENT_RATIO = 32
"""A table is fragmented if its key ranges average fewer bytes than `table_bytes` / this value."""

EXTENTS_TRIGGER_SHARE = 0.95
"""Merging starts at this share of `extents_max`, since one merge removes only a few extents."""

LAST_TIER = 2
"""The highest tier. Its tables are never merged merely to reduce fragmentation."""


class TieredMerge(NamedTuple):
    """Merge tables into new ones in level 0.

    Attributes:
        inputs: The tables, newest first.
        tier: The tier of the output.
        is_purge: Whether the merge frees space, and may therefore use the reserved disk space.
    """

    inputs: tuple[TableMeta, ...]
    tier: int
    is_purge: bool = False

    @property
    def data_bytes(self) -> int:
        """The size of the inputs."""
        return sum(table.data_bytes for table in self.inputs)


class Picker:
    """Picks the merges of one tree. Each method expects the version of the last `update`.

    The candidates for merges are kept between calls, so a flush does not examine every table.

    Attributes:
        schedule: The purge policy.
        unrecorded: The tables whose extents are unknown, by number.
    """

    def __init__(self, options: Options, lifetimes: Lifetimes, sequence_at_open: int) -> None:
        self.schedule = PurgeSchedule(options, lifetimes, sequence_at_open)
        self.unrecorded: dict[int, TableMeta] = {}
        self._options = options
        self._lifetimes = lifetimes
        self._tables: dict[int, TableMeta] = {}
        self._sequence = -1
        self._small: dict[int, TableMeta] = {}
        self._tiny: dict[int, TableMeta] = {}
        # For each tier, the number of extents in each fragmented table.
        self._fragmented: list[dict[int, int]] = [{} for _ in range(LAST_TIER)]

    def update(self, version: Version, now: float, tick: Callable[[int], None]) -> None:
        """Examine the changes since the last version; ``tick`` is called between small steps."""
        tables, options = version.extent_index().tables, self._options
        if tables is self._tables and version.sequence == self._sequence:
            return
        changed = {n for n, table in self.unrecorded.items() if tables.get(n) is not table}
        changed |= tables.keys() ^ self._tables.keys()
        self.schedule.forget(number for number in changed if number not in tables)
        for number in changed & self._tables.keys():
            for candidates in (self.unrecorded, self._small, self._tiny):
                candidates.pop(number, None)
            for counts in self._fragmented:
                counts.pop(number, None)
        added = [tables[number] for number in sorted(changed) if number in tables]
        for table in added:
            if table.extents is None:
                self.unrecorded[table.number] = table
            if table.data_bytes < options.table_bytes // SMALL_TABLE_RATIO:
                self._small[table.number] = table
            if table.data_bytes < options.table_bytes // TINY_TABLE_RATIO:
                self._tiny[table.number] = table
            if _is_fragmented(table, options):
                self._fragmented[table.key_ranges.tier][table.number] = len(table.key_ranges)
        self._tables, self._sequence = tables, -1  # examined again if the next line fails
        self.schedule.update(version, added, now, tick)
        self._sequence = version.sequence

    def merges(
        self, sublevels: Sublevels, due: list[TableMeta], busy: Collection[int], limit: int
    ) -> Iterator[TieredMerge]:
        """Yield the merges that are needed, the most urgent first.

        Args:
            sublevels: The tables of the tree.
            due: The tables to purge; see `PurgeSchedule.due`.
            busy: The numbers of tables that cannot be merged now.
            limit: The input bytes beyond which a merge adds only the tables it must include.
        """
        options, blocked = self._options, set(busy)
        for number, older in reversed(self.schedule.below.items()):
            if number in blocked:
                blocked |= older
        if sublevels.depth >= options.level0_trigger and (
            top := self._top_sublevels(sublevels, blocked, limit)
        ):
            yield self._plan(sublevels, top)
        due = [table for table in due if table.number not in blocked]
        while due:
            plan, count = self._step(sublevels, due, min(limit, PURGE_TABLES * options.table_bytes))
            yield plan._replace(tier=min(t.key_ranges.tier for t in due[:count]), is_purge=True)
            del due[:count]
        yield from self.joins(sublevels, blocked, limit)
        for tier, counts in enumerate(self._fragmented):
            count = sum(counts.values()) - sum(counts.get(number, 0) for number in blocked)
            if count > EXTENTS_TRIGGER_SHARE * options.extents_max:
                classes = self._by_lifetime(sorted(counts.keys() - blocked))
                tables = max(classes.values(), key=_extent_count)
                overlapping = [t for t in tables if t.overlaps(tables[0].lower, tables[0].upper)]
                yield self._step(sublevels, overlapping, limit)[0]._replace(tier=tier + 1)

    def joins(self, sublevels: Sublevels, blocked: set[int], limit: int) -> Iterator[TieredMerge]:
        """Yield the merges of small tables, apart from ``blocked``; see `merges`."""
        for similar in self._similar_small_tables(blocked | sublevels.heights.keys()):
            plan, count = self._step(sublevels, similar, limit)
            if count >= SMALL_TABLES_TRIGGER:
                yield plan

    def manual_merge(self, sublevels: Sublevels, numbers: set[int]) -> TieredMerge | None:
        """Return the next merge that rewrites some tables; None once all of them are gone."""
        left = sorted(numbers & sublevels.tables.keys(), key=sublevels.recency)
        limit = MERGE_TABLES * self._options.table_bytes
        return self._step(sublevels, [self._tables[n] for n in left], limit)[0] if left else None

    def _step(
        self, sublevels: Sublevels, tables: list[TableMeta], limit: int
    ) -> tuple[TieredMerge, int]:
        """Return a bounded merge of the first of ``tables``, and their number: at least one."""
        totals = list(accumulate(table.data_bytes for table in tables[:INPUTS_MAX]))
        count = max(1, bisect_right(totals, limit))
        # The newer tables above the first one are copied in any case.
        least = self._plan(sublevels, tables[:1]).data_bytes
        bytes_max = max(MERGE_TABLES * self._options.table_bytes, least + least // 2)
        while (plan := self._plan(sublevels, tables[:count])).data_bytes > bytes_max:
            count //= 2
        return plan, count

    def _plan(self, sublevels: Sublevels, tables: Iterable[TableMeta]) -> TieredMerge:
        """Return the merge of ``tables`` and of the newer tables that overlap them."""
        numbers = {table.number for table in tables}
        for number, older in self.schedule.below.items():
            if not numbers.isdisjoint(older):
                numbers.add(number)
        ordered = sorted(numbers, key=sublevels.recency, reverse=True)
        inputs = tuple(sublevels.tables[number] for number in ordered)
        is_large = sum(table.data_bytes for table in inputs) >= 2 * self._options.table_bytes
        largest = max(inputs, key=lambda table: table.data_bytes)
        return TieredMerge(inputs, max(largest.key_ranges.tier, int(is_large)))

    def _top_sublevels(
        self, sublevels: Sublevels, blocked: set[int], limit: int
    ) -> list[TableMeta]:
        """Select the tables of the highest sublevel and those directly beneath them.

        Each lower sublevel is added as long as that at most triples the merge.
        """
        heights, below = sublevels.heights, self.schedule.below
        selected = [self._tables[n] for n, height in heights.items() if height == sublevels.depth]
        size = 0
        for height in reversed(range(sublevels.depth)):
            beneath = {n for table in selected for n in below[table.number]}
            wider = selected + [self._tables[n] for n in beneath if heights.get(n, 0) == height]
            is_needed = height == sublevels.depth - 1
            if any(table.number in blocked for table in wider):
                return [] if is_needed else selected
            wider_size = sum(table.size for table in self._plan(sublevels, wider).inputs)
            if not is_needed and wider_size > min(3 * size, limit):
                break
            selected, size = wider, wider_size
        return selected

    def _similar_small_tables(self, blocked: set[int]) -> Iterator[list[TableMeta]]:
        """Yield each large group of small tables with one lifetime and size class, in key order."""
        candidates, ratio = self._small, SMALL_TABLE_RATIO
        if self._lifetimes.classify is not None and len(self._tables) <= TABLES_MAX:
            candidates, ratio = self._tiny, TINY_TABLE_RATIO
        for lifetime, tables in self._by_lifetime(sorted(candidates.keys() - blocked)).items():
            divisor = max(ratio, COMPACTED_TABLE_RATIO) if lifetime.is_compacted else ratio
            small = self._options.table_bytes // divisor
            bounds = [small / SMALL_TABLES_TRIGGER**power for power in (2, 1, 0)]
            for low, high in pairwise([0, *bounds]):
                similar = [table for table in tables if low <= table.data_bytes < high]
                if len(similar) >= SMALL_TABLES_TRIGGER:
                    yield sorted(similar, key=lambda table: table.lower)

    def _by_lifetime(self, numbers: Iterable[int]) -> dict[Lifetime, list[TableMeta]]:
        classes: dict[Lifetime, list[TableMeta]] = {}
        for table in map(self._tables.__getitem__, numbers):
            classes.setdefault(self._lifetimes.of_key(table.lower), []).append(table)
        return classes


def backlog(version: Version, options: Options) -> int:
    """Convert the merge backlog to an equivalent level 0 overlap depth, to throttle writers.

    Writers are throttled once the first tier has twice `extents_max` small extents. The extent
    count alone never stops writes.
    """
    sublevels = version.sublevels
    if sublevels is None:
        return 0
    if sum(level.first_tier_extents for level in version.totals) < 2 * options.extents_max:
        return sublevels.depth
    first_tier = (table for table in sublevels.tables.values() if not table.key_ranges.tier)
    count = _extent_count([table for table in first_tier if _is_fragmented(table, options)])
    equivalent = options.level0_slow * count // (2 * options.extents_max)
    return max(sublevels.depth, min(equivalent, options.level0_stop - 1))


def _is_fragmented(table: TableMeta, options: Options) -> bool:
    """Report whether a table has several small extents, and may be merged to join them."""
    extents, small = table.key_ranges, options.table_bytes // SMALL_EXTENT_RATIO
    return 0 <= extents.tier < LAST_TIER and len(extents) > max(1, table.data_bytes // small)


def _extent_count(tables: list[TableMeta]) -> int:
    return sum(len(table.key_ranges) for table in tables)
