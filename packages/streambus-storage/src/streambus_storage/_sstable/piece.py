"""`Piece`: some entries on their way into a table, with lengths that are taken only once."""

from __future__ import annotations

from itertools import accumulate
from operator import add
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence


class Piece:
    """Ascending entries; see `TableWriter.extend`.

    Attributes:
        keys: Ascending.
        values: Beside the keys.
        key_sizes: The length of each key.
        value_sizes: The length of each value; 0 for a delete.
        has_deletes: A value may be None.
    """

    __slots__ = ("has_deletes", "key_sizes", "keys", "value_sizes", "values")

    def __init__(self, keys: list[bytes], values: list[Any]) -> None:
        self.keys = keys
        self.values = values
        self.key_sizes = list(map(len, keys))
        try:
            self.value_sizes, self.has_deletes = list(map(len, values)), False
        except TypeError:  # looking for None first would cost as much as the lengths
            self.value_sizes = [0 if value is None else len(value) for value in values]
            self.has_deletes = True

    @property
    def size_bytes(self) -> int:
        """Length of all keys and values."""
        return sum(self.key_sizes) + sum(self.value_sizes)

    def extend(self, other: Piece) -> None:
        """Append greater entries."""
        self.keys += other.keys
        self.values += other.values
        self.key_sizes += other.key_sizes
        self.value_sizes += other.value_sizes
        self.has_deletes |= other.has_deletes


def longest(sizes: list[int]) -> int:
    """Return the greatest of at least one length."""
    return sizes[0] if _are_equal(sizes) else max(sizes)


def running_totals(key_sizes: list[int], value_sizes: list[int]) -> Sequence[int]:
    """Return the length of all keys and values up to each entry, of which there is at least one.

    Entries of a fixed width need no additions: they give a range.
    """
    width = key_sizes[0] + value_sizes[0]
    if width and _are_equal(key_sizes) and _are_equal(value_sizes):
        return range(width, width * len(key_sizes) + 1, width)
    return list(accumulate(map(add, key_sizes, value_sizes)))


def _are_equal(sizes: list[int]) -> bool:
    return sizes == sizes[:1] * len(sizes)  # ends at the first that differs
