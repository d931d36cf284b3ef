"""Picking for tiered compaction: pure functions from the sublevels to a merge.

Appended entries hide nothing, so their tables can stay as they were flushed. In order of
preference, tables are merged because:

1. `level0_trigger` sublevels of updates lie above the lowest, which slows reads.
2. The deadline for removing their deleted or overwritten entries has passed; see `garbage`.
3. `SMALL_TABLES_TRIGGER` small tables have similar sizes.
4. A tier has more than `extents_max` small extents. Merging its oldest tables joins the extents of
   each partition, and gives large partitions their own files. The output is in the next tier.

The output of a merge becomes the newest data of level 0. So the inputs include every newer table
that overlaps one of them. Older tables are left alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._tiered.garbage import shadowed_by

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._options import Options

MERGE_TABLES = 16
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

SMALL_EXTENT_RATIO = 32
"""A table is fragmented if its key ranges average fewer bytes than `table_bytes` / this value."""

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


def pick_merges(
    sublevels: Sublevels, options: Options, due: Collection[int], busy: Collection[int], limit: int
) -> Iterator[TieredMerge]:
    """Yield the merges that are needed, the most urgent first.

    Args:
        sublevels: The tables of the tree.
        options: The tree's options.
        due: The numbers of the tables that are due to be rewritten to remove deleted or overwritten
            entries.
        busy: The numbers of tables that cannot be merged now.
        limit: The input size in bytes beyond which a merge adds only the tables it must include.
    """
    below = _shadowed_tables(sublevels)
    blocked = set(busy)
    for number in reversed(below):
        if number in blocked:
            blocked |= below[number]
    available = [
        table for number, table in sorted(sublevels.tables.items()) if number not in blocked
    ]

    def plan(tables: Iterable[TableMeta]) -> TieredMerge:
        return _plan(sublevels, below, tables, options)

    if sublevels.depth >= options.level0_trigger and (
        top := _pick_top_sublevels(sublevels, blocked)
    ):
        yield plan(top)
    garbage = [table for table in available if table.number in due]
    while selected := _take_up_to(garbage, min(limit, PURGE_TABLES * options.table_bytes)):
        garbage = garbage[len(selected) :]
        yield plan(selected)._replace(
            tier=min(table.key_ranges.tier for table in selected), is_purge=True
        )
    lowest = [table for table in available if table.number not in sublevels.heights]
    for similar in _size_classes(lowest, options):
        if len(joined := _take_up_to(similar, limit)) >= SMALL_TABLES_TRIGGER:
            yield plan(joined)
    for tier, tables in enumerate(_fragmented_by_tier(available, options)):
        if _extent_count(tables) > options.extents_max:
            overlapping = [
                table for table in tables if table.overlaps(tables[0].lower, tables[0].upper)
            ]
            yield plan(_take_up_to(overlapping, limit))._replace(tier=tier + 1)


def pick_manual_merge(
    sublevels: Sublevels, options: Options, start: bytes, stop: bytes
) -> TieredMerge | None:
    """Return the merge of all tables with keys in [start, stop); None if there are none."""
    tables = {table.number: table for table, _ in sublevels.overlapping(start, stop)}
    return (
        _plan(sublevels, _shadowed_tables(sublevels), tables.values(), options) if tables else None
    )


def backlog(version: Version, options: Options) -> int:
    """Convert the merge backlog to an equivalent level 0 overlap depth, to throttle writers.

    Writers are throttled once the first tier has twice `extents_max` small extents. The extent
    count alone never stops writes.
    """
    sublevels = version.sublevels
    if sublevels is None:
        return 0
    if sublevels.extent_count < 2 * options.extents_max:
        return sublevels.depth
    count = _extent_count(_fragmented_by_tier(sublevels.tables.values(), options)[0])
    equivalent = options.level0_slow * count // (2 * options.extents_max)
    return max(sublevels.depth, min(equivalent, options.level0_stop - 1))


def _shadowed_tables(sublevels: Sublevels) -> dict[int, set[int]]:
    """Map each table to the file numbers of the older tables it overlaps, if any; oldest first."""
    return {
        number: {table.number for table, _ in shadowed_by(sublevels, number)}
        for number in sorted(sublevels.heights, key=sublevels.recency)
    }


def _plan(
    sublevels: Sublevels, below: dict[int, set[int]], tables: Iterable[TableMeta], options: Options
) -> TieredMerge:
    """Return the merge of ``tables`` and of the newer tables that overlap them."""
    numbers = {table.number for table in tables}
    for number, older in below.items():
        if not numbers.isdisjoint(older):
            numbers.add(number)
    ordered = sorted(numbers, key=sublevels.recency, reverse=True)
    inputs = tuple(sublevels.tables[number] for number in ordered)
    is_large = sum(table.data_bytes for table in inputs) >= 2 * options.table_bytes
    largest = max(inputs, key=lambda table: table.data_bytes)
    return TieredMerge(inputs, max(largest.key_ranges.tier, int(is_large)))


def _pick_top_sublevels(sublevels: Sublevels, blocked: set[int]) -> list[TableMeta]:
    """Select the tables of the two highest sublevels for a merge.

    Each lower sublevel is added as long as it is at most twice the size of the selection so far.
    """
    selected: list[TableMeta] = []
    for height in range(sublevels.depth, -1, -1):
        if height:
            row = [sublevels.tables[n] for n, at in sublevels.heights.items() if at == height]
        else:
            under = {one for table in selected for one, _ in shadowed_by(sublevels, table.number)}
            row = [table for table in under if table.number not in sublevels.heights]
        is_needed = height >= sublevels.depth - 1
        if any(table.number in blocked for table in row):
            return [] if is_needed else selected
        if not is_needed and sum(t.size for t in row) > 2 * sum(t.size for t in selected):
            break
        selected += row
    return selected


def _take_up_to(tables: list[TableMeta], limit: int) -> list[TableMeta]:
    """Return tables from the start of ``tables`` until their total size reaches ``limit``.

    The result is empty only if ``tables`` is empty.
    """
    for count, table in enumerate(tables, 1):
        limit -= table.data_bytes
        if limit <= 0 or count == INPUTS_MAX:
            return tables[:count]
    return tables


def _size_classes(tables: list[TableMeta], options: Options) -> list[list[TableMeta]]:
    """Group the small tables by size, smallest class first, each in key order."""
    small = options.table_bytes // SMALL_TABLE_RATIO
    classes: list[list[TableMeta]] = [[], [], []]
    for table in tables:
        if (size := table.data_bytes) < small:
            classes[
                (size * SMALL_TABLES_TRIGGER >= small) + (size * SMALL_TABLES_TRIGGER**2 >= small)
            ].append(table)
    return [sorted(similar, key=lambda table: table.lower) for similar in classes]


def _fragmented_by_tier(tables: Iterable[TableMeta], options: Options) -> list[list[TableMeta]]:
    """Group the tables that have several small extents by tier."""
    small = options.table_bytes // SMALL_EXTENT_RATIO
    tiers: list[list[TableMeta]] = [[] for _ in range(LAST_TIER)]
    for table in tables:
        extents = table.key_ranges
        if 0 <= extents.tier < LAST_TIER and len(extents) > max(1, table.data_bytes // small):
            tiers[extents.tier].append(table)
    return tiers


def _extent_count(tables: list[TableMeta]) -> int:
    return sum(len(table.key_ranges) for table in tables)
