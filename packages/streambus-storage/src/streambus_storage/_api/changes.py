"""`Changes`: a transaction's uncommitted writes, and their overlay on a view."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from streambus_storage._memtable.range_tombstones import Range, inside, union, visible
from streambus_storage._merge import Source

if TYPE_CHECKING:
    from streambus_storage._batch import WriteBatch
    from streambus_storage._read.estimate import Estimate
    from streambus_storage._read.scan import Sources


class Changes:
    """The newest value of each key that was changed, above the ranges that were deleted.

    Attributes:
        values: By key; None: it was deleted.
        deleted: Ranges, sorted and disjoint. Keys of `values` in these ranges were written later.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes | None] = {}
        self.deleted: list[Range] = []
        self._order: list[bytes] | None = []  # the keys in order; None: to be sorted again

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store a value; None deletes."""
        if key not in self.values:
            self._order = None
        self.values[key] = value

    def delete_range(self, start: bytes, stop: bytes) -> None:
        """Delete everything in [start, stop)."""
        if start < stop:
            self.values = {k: v for k, v in self.values.items() if not start <= k < stop}
            self.deleted = union(self.deleted, [(start, stop)])
            self._order = None

    def find(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return (known, value); (True, None): deleted here."""
        if key in self.values:
            return True, self.values[key]
        return inside(self.deleted, key), None

    def write_to(self, batch: WriteBatch) -> None:
        """Add everything to a batch."""
        for start, stop in self.deleted:
            batch.delete_range(start, stop)
        batch.keys += self.values.keys()
        batch.values += self.values.values()

    def between(self, start: bytes, stop: bytes) -> tuple[list[bytes], list[bytes | None]]:
        """Return keys and values in [start, stop), in order."""
        if self._order is None:
            self._order = sorted(self.values)
        keys = self._order[bisect_left(self._order, start) : bisect_left(self._order, stop)]
        return keys, [self.values[key] for key in keys]


class Overlay:
    """A view with changes above it, as they are at this moment."""

    __slots__ = ("_base", "_deleted", "_keys", "_values")

    def __init__(self, base: Sources, changes: Changes, low: bytes, high: bytes) -> None:
        """Take what there is in [low, high)."""
        self._base = base
        self._deleted = changes.deleted
        self._keys, self._values = changes.between(low, high)

    def sources(self, start: bytes, stop: bytes, few: int, *, reverse: bool) -> list[Source]:
        """See `Sources`."""
        found: list[Source] = []
        low, high = bisect_left(self._keys, start), bisect_left(self._keys, stop)
        if low < high:
            part = self._keys[low:high], self._values[low:high]
            found.append(Source(start, stop, lambda: iter([part])))
        for begin, end in visible(start, stop, self._deleted):
            found += self._base.sources(begin, end, few, reverse=reverse)
        return found

    def estimate(self, low: bytes, high: bytes) -> Estimate:
        """Return about how large [low, high) is, without the changes."""
        return self._base.estimate(low, high)
