"""The median, without importing `statistics`, which loads `decimal` and `fractions`."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

_Number = TypeVar("_Number", int, float)


def median_high(values: Iterable[_Number]) -> _Number:
    """Return the middle one of one or more values; of two in the middle, the larger."""
    ordered = sorted(values)
    return ordered[len(ordered) // 2]
