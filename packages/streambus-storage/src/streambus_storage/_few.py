"""Short scans: the first or the last few entries of a range, read at once and without a view.

Every source gives its nearest ``count`` entries, so the nearest ``count`` of them all are right.
Memtables are read under the write lock, and tables never change. Range deletes, many deleted keys
and large values are left to the general scan; tests/storage/test_few.py holds both to one result.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from streambus_storage._edge import Undecided
from streambus_storage._merge import PlainSlice

if TYPE_CHECKING:
    from streambus_storage._merge import Slice
    from streambus_storage._store import Store
    from streambus_storage._view import Tables, TreeState

FEW_ENTRIES_MAX = 128
"""Longer scans read on demand, because their reader may stop early."""

_PLAIN = frozenset([bytes])


def few_entries(
    store: Store, low: bytes, high: bytes, count: int, *, reverse: bool, values: bool
) -> Slice:
    """Return up to ``count`` entries of [low, high), the first or the last ones, ascending.

    Fewer mean that there are no more. Without ``values`` large ones come as places.

    Raises:
        Undecided: Only a scan can tell.
        ClosedError: The tree is closed.
        CorruptionError, StorageIOError: A table cannot be read.
    """
    for asked in (count, 2 * count):  # the second attempt makes up for deleted keys
        with store.write_lock:
            state = store.present()
            parts = _of_memtables(state, low, high, asked, reverse)
        parts += _of_tables(state.tables, low, high, asked, reverse)
        keys, found = entries = parts[0] if len(parts) == 1 else _join(parts, asked, reverse)
        if asked == count and (type(entries) is PlainSlice or _PLAIN.issuperset(map(type, found))):
            return entries
        living = [at for at, value in enumerate(found) if value is not None]
        if len(living) >= count or len(keys) < asked:
            living = living[-count:] if reverse else living[:count]
            if values and any(type(found[at]) is not bytes for at in living):
                break
            return [keys[at] for at in living], [found[at] for at in living]
    raise Undecided


def _of_memtables(
    state: TreeState, low: bytes, high: bytes, count: int, reverse: bool
) -> list[Slice]:
    """Return the memtables' nearest entries as one part, if they have any. Under the write lock.

    Entries lie scattered in memory. So the keys are merged first, and only the nearest looked up.
    """
    owners: dict[bytes, dict[bytes, Any]] = {}
    for memtable in reversed(state.memtables):  # the newest comes last, and wins
        if memtable.intervals.starts:
            raise Undecided
        if entries := memtable.entries:
            moment = memtable.order.moment(is_last=memtable is not state.active)
            for key in memtable.order.some(moment, low, high, count, reverse=reverse):
                owners[key] = entries
    if not owners:
        return []
    keys = sorted(owners)[-count:] if reverse else sorted(owners)[:count]
    return [(keys, [owners[key][key][1] for key in keys])]


def _of_tables(tables: Tables, low: bytes, high: bytes, count: int, reverse: bool) -> list[Slice]:
    """Return the nearest entries of each table in level 0 and of each lower level, newest first."""
    chains = [[table] for table in tables.level0]
    for uppers, row in tables.levels:
        chain = row[bisect_right(uppers, low) : bisect_left(uppers, high) + 1]
        chains.append(chain[::-1] if reverse else chain)
    parts = []
    for chain in chains:
        left = count
        for table in chain:
            if table.lower < high and low < table.upper:
                if table.number in tables.holes:
                    raise Undecided
                parts.append(table.some(low, high, left, reverse=reverse))
                left -= len(parts[-1][0])
                if not left:
                    break
    return parts


def _join(parts: list[Slice], count: int, reverse: bool) -> Slice:
    """Return the nearest ``count`` entries of parts that are given newest first."""
    newest: dict[bytes, Any] = {}
    for keys, values in reversed(parts):
        newest.update(zip(keys, values, strict=True))
    keys = sorted(newest)[-count:] if reverse else sorted(newest)[:count]
    return keys, [newest[key] for key in keys]
