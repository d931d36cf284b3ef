"""Short scans: the first or the last few entries of a range, read at once and without a view.

Every source gives its nearest ``count`` entries, so the nearest ``count`` of them all are right.
Memtables are read under the write lock, and tables never change. Range deletes, many deleted keys
and large values are left to the general scan; tests/storage/test_few.py holds both to one result.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from streambus_storage._engine.edge import Undecided
from streambus_storage._merge import PlainSlice

if TYPE_CHECKING:
    from streambus_storage._engine.store import Store
    from streambus_storage._merge import Slice
    from streambus_storage._read.view import Tables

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
        keys, found = entries = _nearest(store, low, high, asked, reverse)
        if asked == count and (type(entries) is PlainSlice or _PLAIN.issuperset(map(type, found))):
            return entries
        living = [at for at, value in enumerate(found) if value is not None]
        if len(living) >= count or len(keys) < asked:
            living = living[-count:] if reverse else living[:count]
            if values and any(type(found[at]) is not bytes for at in living):
                break
            return [keys[at] for at in living], [found[at] for at in living]
    raise Undecided


def _nearest(store: Store, low: bytes, high: bytes, count: int, reverse: bool) -> Slice:
    """Return the nearest ``count`` entries, deletes included; raises as `few_entries`.

    The memtables come last, so that few of their entries are touched: those lie scattered in
    memory.
    """
    state = store.present()
    active = state.active
    if active.intervals.starts:  # do not read the tables in vain
        raise Undecided
    parts = _of_tables(state.tables, low, high, count, reverse)
    if len(parts) == 1 and not (active.entries or active.intervals.starts or state.frozen):
        return parts[0]
    keys, values = parts.pop() if parts else ([], [])
    for more, found in reversed(parts):
        _overlay(keys, values, more, found, count, reverse)
    # If the active memtable was frozen meanwhile, the scan shows the moment of that.
    with store.write_lock:
        for memtable in reversed(state.memtables):
            if memtable.intervals.starts:
                raise Undecided
            if entries := memtable.entries:
                order = memtable.order
                newer = None if reverse else order.following(low, count)
                if newer is None:
                    moment = order.moment(is_last=memtable is not active)
                    begin, end = _narrowed(keys, low, high, count, reverse)
                    newer = order.some(moment, begin, end, count, reverse=reverse)
                _overlay(keys, values, newer, [entries] * len(newer), count, reverse)
        if keys and keys[-1] >= high:  # `following` knows no end
            inside = bisect_left(keys, high)
            del keys[inside:], values[inside:]
        for at, value in enumerate(values):
            if type(value) is dict:  # a memtable's entries, looked up only for the keys that stay
                stored = value[keys[at]]
                values[at] = stored if type(stored) is bytes else stored[1]
    return keys, values


def _narrowed(
    keys: list[bytes], low: bytes, high: bytes, count: int, reverse: bool
) -> tuple[bytes, bytes]:
    """Return the part of [low, high) in which a newer entry would be among the nearest."""
    if len(keys) < count:
        return low, high
    return (keys[0], high) if reverse else (low, min(high, keys[-1] + b"\0"))


def _overlay(
    keys: list[bytes],
    values: list[Any],
    newer_keys: list[bytes],
    newer_values: list[Any],
    count: int,
    reverse: bool,
) -> None:
    """Put newer entries among ``keys`` and ``values``, and keep the nearest ``count``."""
    if not keys:
        keys += newer_keys
        values += newer_values
        return
    at = 0
    for row, key in enumerate(newer_keys):
        at = bisect_left(keys, key, at)
        if at >= count and not reverse:
            break
        if at < len(keys) and keys[at] == key:
            values[at] = newer_values[row]
        else:
            keys.insert(at, key)
            values.insert(at, newer_values[row])
    if reverse:
        del keys[:-count], values[:-count]
    else:
        del keys[count:], values[count:]


def _of_tables(tables: Tables, low: bytes, high: bytes, count: int, reverse: bool) -> list[Slice]:
    """Return the nearest entries of each table in level 0 and of each lower level, newest first."""
    parts = []
    holes = tables.holes
    for table in tables.level0:
        if table.lower < high and low < table.upper:
            if table.number in holes:
                raise Undecided
            parts.append(table.some(low, high, count, reverse=reverse))
    for uppers, row in tables.levels:
        left = count
        chain = row[bisect_right(uppers, low) : bisect_left(uppers, high) + 1]
        for table in reversed(chain) if reverse else chain:
            if table.lower < high:
                if table.number in holes:
                    raise Undecided
                parts.append(part := table.some(low, high, left, reverse=reverse))
                left -= len(part[0])
                if not left:
                    break
    return parts
