"""`Extents`: the key ranges that a table really occupies.

A table with the newest entries of many logs spans nearly the whole key space, but shares no key
with older tables. Its extents, usually one key range per partition, show that the tables do not
overlap. A tree may have 100,000 extents, so they stay packed in memory, as they are in the
manifest.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, chain, pairwise
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_storage._memtable.range_tombstones import Range

Extent = tuple[bytes, bytes, int]
"""The first key, the exclusive end, and the bytes of keys and values between them."""


@dataclass(frozen=True, slots=True)
class Extents:
    """One or more sorted, disjoint ranges that hold all keys of a table.

    Attributes:
        keys: The lower and upper bound of each extent, concatenated.
        offsets: Where each bound begins in ``keys``, and where the last one ends.
        totals: Cumulative sizes in bytes: the total before each extent, then the overall total.
        tier: How many large merges the entries have been through.
    """

    keys: bytes
    offsets: array[int]
    totals: array[int]
    tier: int

    @classmethod
    def of(cls, rows: Sequence[Extent], tier: int = 0) -> Extents:
        """Pack sorted extents."""
        bounds = [bound for row in rows for bound in row[:2]]
        offsets = array("I", [0, *accumulate(map(len, bounds))])
        totals = array("Q", [0, *accumulate(row[2] for row in rows)])
        return cls(b"".join(bounds), offsets, totals, tier)

    def __len__(self) -> int:
        return len(self.totals) - 1

    def lower(self, index: int) -> bytes:
        """Return the first key of an extent."""
        return self.keys[self.offsets[2 * index] : self.offsets[2 * index + 1]]

    def upper(self, index: int) -> bytes:
        """Return the exclusive end of an extent."""
        return self.keys[self.offsets[2 * index + 1] : self.offsets[2 * index + 2]]

    def size(self, index: int) -> int:
        """Return the total size of the keys and values in one key range (extent)."""
        return self.totals[index + 1] - self.totals[index]

    def bounds(self, first: int, stop: int) -> list[bytes]:
        """Return the lower and upper bound of each extent in [first, stop), alternating."""
        keys = self.keys
        return [keys[begin:end] for begin, end in pairwise(self.offsets[2 * first : 2 * stop + 1])]

    def row_format(self) -> str | None:
        """Return the `struct` format of an extent's bounds, if all extents have the same."""
        lower_bytes, row_bytes = self.offsets[1:3]
        if len(self.keys) != row_bytes * len(self):
            return None
        regular = _regular_offsets(lower_bytes, row_bytes, 1 << len(self).bit_length())
        is_regular = regular.startswith(self.offsets)
        return f"{lower_bytes}s{row_bytes - lower_bytes}s" if is_regular else None

    def regular_bounds(self, first: int, stop: int, row_format: str) -> Iterable[bytes]:
        """Like `bounds`, but several times faster, given the result of `row_format`."""
        packed = self.keys[self.offsets[2 * first] : self.offsets[2 * stop]]
        return chain.from_iterable(struct.iter_unpack(row_format, packed))

    def ranges(self) -> list[Range]:
        """Return the bounds of all extents."""
        bounds = self.bounds(0, len(self))
        return list(zip(bounds[::2], bounds[1::2], strict=True))

    def overlapping(self, start: bytes, stop: bytes) -> range:
        """Return the indexes of the extents that overlap [start, stop)."""
        indexes = range(len(self))
        first = bisect_right(indexes, start, key=self.upper)
        return range(first, bisect_left(indexes, stop, first, key=self.lower))

    def clip(self, start: bytes, stop: bytes) -> list[Range]:
        """Return the intersections of [start, stop) with the table's occupied key ranges."""
        return [
            (max(start, self.lower(index)), min(stop, self.upper(index)))
            for index in self.overlapping(start, stop)
        ]

    def columns(self) -> list[memoryview]:
        """Return the binary fields that the manifest stores, without copying them."""
        columns = little_endian(self.offsets), little_endian(self.totals)
        return [memoryview(self.keys), *(memoryview(column).cast("B") for column in columns)]

    @classmethod
    def decode(cls, fields: list[Any]) -> Extents:
        """Build extents from the three `columns` and the tier.

        Raises:
            ValueError: The fields are invalid.
        """
        if list(map(type, fields)) != [bytes, bytes, bytes, int]:
            raise ValueError("a table's key ranges (extents) have fields of the wrong type")
        offsets = little_endian(array("I", fields[1]))
        totals = little_endian(array("Q", fields[2]))
        if len(totals) < 2 or len(offsets) != 2 * len(totals) - 1 or offsets[-1] != len(fields[0]):
            raise ValueError("a table's key ranges (extents) have columns of different lengths")
        return cls(fields[0], offsets, totals, fields[3])


@lru_cache(maxsize=16)
def _regular_offsets(lower_bytes: int, row_bytes: int, count: int) -> bytes:
    """Return `Extents.offsets` for ``count`` extents whose bounds have equal lengths."""
    lengths = [lower_bytes, row_bytes - lower_bytes] * count
    return array("I", [0, *accumulate(lengths)]).tobytes()


def little_endian(column: array[int]) -> array[int]:
    """Convert between the byte order of this machine and that of the manifest."""
    if sys.byteorder == "big":  # pragma: no cover - big-endian machines only
        column = column[:]
        column.byteswap()
    return column
