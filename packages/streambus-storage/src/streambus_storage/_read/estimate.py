"""How large a range is, without reading its entries."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from streambus_storage._memtable.key_order import Moment
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._read.view import View
    from streambus_storage._sstable.reader import Table


KEYS_AT_ONCE = 1024


class Estimate(NamedTuple):
    """The size of a range, to within some blocks. Overwritten versions count until they are merged.

    Attributes:
        entries: Number of keys.
        bytes: Size of keys and values as they are stored.
    """

    entries: int
    bytes: int


def estimate(view: View, low: bytes, high: bytes) -> Estimate:
    """Return the size of [low, high) in a view.

    Raises:
        CorruptionError, StorageIOError: The index of a table cannot be read.
    """
    if low >= high:
        return Estimate(0, 0)
    parts = [_in_memtable(each.memtable, each.moment, low, high) for each in view.memtables]
    parts += [
        _in_table(table, low, high)
        for table in view.tables.by_number.values()
        if table.lower < high and low < table.upper
    ]
    return Estimate(sum(part.entries for part in parts), sum(part.bytes for part in parts))


def _in_memtable(memtable: MemTable, moment: Moment, low: bytes, high: bytes) -> Estimate:
    keys = sum(map(len, memtable.order.slices(moment, low, high, KEYS_AT_ONCE)))
    share = keys / max(1, len(memtable.entries))
    return Estimate(keys, int(memtable.user_bytes * share))


def _in_table(table: Table, low: bytes, high: bytes) -> Estimate:
    meta = table.meta
    alive = meta.entries - meta.tombstones
    if low <= table.lower and table.upper <= high:
        return Estimate(alive, meta.weight)
    index = table.index()
    first, last = bisect_left(index.last_keys, low), bisect_left(index.last_keys, high)
    # A range ends somewhere within its last block: half of it, as a rule.
    inside = sum(index.counts[first:last]) + sum(index.counts[last : last + 1]) // 2
    share = inside / meta.entries
    return Estimate(int(alive * share), int(meta.weight * share))
