"""All memtables of a view as one source, where none of them has range deletes.

A short scan of several memtables spends most of its time on lookups scattered over memory. So the
keys are merged first, and only the returned keys are looked up.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._memtable.key_order import KEYS_MAX
from streambus_storage._memtable.memtable import values_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from streambus_storage._memtable.key_order import Moment
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._memtable.range_tombstones import Intervals

SPARE_KEYS = 2
"""Each memtable gives a few keys more than its share of the requested count."""


class MemView(NamedTuple):
    """A memtable at one moment: it, its range deletes and the order of its keys of then."""

    memtable: MemTable
    intervals: Intervals
    moment: Moment


def merged(
    views: Sequence[MemView], sequence: int, low: bytes, high: bytes, few: int, *, reverse: bool
) -> Iterator[tuple[list[bytes], list[bytes | None]]]:
    """Yield what `MemTable.slices` of all ``views``, newest first, would yield merged.

    The first slice has up to ``few`` entries, and later ones grow by fours.
    """
    while low < high:
        count = min(few, SPARE_KEYS + 2 * few // len(views))
        owners: dict[bytes, MemTable] = {}
        edges: list[bytes] = []  # up to where the keys of each are known
        for memtable, _, moment in reversed(views):  # the newest comes last, and stays
            keys = memtable.order.some(moment, low, high, count, reverse=reverse)
            if keys:
                owners.update(dict.fromkeys(keys, memtable))
                edges.append(keys[0 if reverse else -1])
        if not edges:
            return
        keys = sorted(owners)
        if reverse:
            keys = keys[bisect_left(keys, max(edges)) :][-few:]
            high = keys[0]
        else:
            keys = keys[: bisect_right(keys, min(edges))][:few]
            low = keys[-1] + b"\0"
        found = [owners[key].entries[key] for key in keys]
        # Writers raise last_sequence before they store: if it is still low, nothing is too new.
        if views[0].memtable.last_sequence <= sequence:
            yield keys, values_of(found)
        else:
            known = [(key, value) for key in keys for value in _as_of(views, key, sequence)]
            if known:
                yield [key for key, _ in known], [value for _, value in known]
        few = min(KEYS_MAX, few * 4)


def _as_of(views: Sequence[MemView], key: bytes, sequence: int) -> Iterator[bytes | None]:
    """Yield the value of ``key`` at ``sequence``, if it was known then."""
    for memtable, intervals, _ in views:
        is_known, value = memtable.at(key, sequence, intervals)
        if is_known:
            yield value
            return
