"""A decoder's memory budget, which is checked before allocating.

One byte of msgpack can become a list of 72 bytes, so a frame of 16 MiB could become a gigabyte of
objects. A small body is always harmless. The objects in a large message are counted before
decoding. Such a message consists mostly of batches, which are one object each, so the scan is short
or ends early. A large record batch has too many objects to count in advance. Instead, decoding
fails at the first list or map that the batch's columns do not account for.
"""

from __future__ import annotations

from typing import Any

SMALL_BYTES = 64 * 1024
"""Bodies up to this size skip the memory check: even the worst expansion, 72-fold, is harmless."""
ELEMENTS_MAX = 100_000
"""The maximum number of entries in any one array or map in a request."""
TOTAL_ELEMENTS_MAX = 500_000
"""The maximum object count of a request."""
RESPONSE_ELEMENTS_MAX = 5_000_000
"""The maximum object count of a response, which may describe every topic or group of a cluster."""

_ONE_BYTE = {0xC0, 0xC2, 0xC3}
_FIXED = {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}
# Each table maps a msgpack type byte to the width of the length field that follows it.
_BYTES = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
_ARRAYS = {0xDC: 2, 0xDD: 4}
_MAPS = {0xDE: 2, 0xDF: 4}


class OverBudgetError(ValueError):
    """A body has more objects than the budget allows; a ValueError, like msgpack's own errors."""


def check_budget(body: bytes, elements_max: int = TOTAL_ELEMENTS_MAX) -> None:
    """Check the number of objects in a msgpack value, without decoding it.

    Raises:
        OverBudgetError: it holds more than ``elements_max`` objects, or a type that no message has.
            A truncated body raises nothing here: the decoder reports it. Cost: about 0.2 µs an
            object, however large the strings and batches are.
    """
    position, end, remaining, seen = 0, len(body), 1, 0
    while remaining and position < end:
        first = body[position]
        remaining -= 1
        children = 0
        if first < 0x80 or first >= 0xE0 or first in _ONE_BYTE:
            position += 1
        elif first < 0x90:
            children, position = 2 * (first & 0x0F), position + 1
        elif first < 0xA0:
            children, position = first & 0x0F, position + 1
        elif first < 0xC0:
            position += 1 + (first & 0x1F)
        elif first in _BYTES:
            width = _BYTES[first]
            position += 1 + width + int.from_bytes(body[position + 1 : position + 1 + width], "big")
        elif first in _FIXED:
            position += _FIXED[first]
        elif first in _ARRAYS or first in _MAPS:
            width = _ARRAYS.get(first) or _MAPS[first]
            children = int.from_bytes(body[position + 1 : position + 1 + width], "big")
            children *= 2 if first in _MAPS else 1
            position += 1 + width
        else:
            raise OverBudgetError(f"msgpack type 0x{first:02x} is not used by any message")
        remaining += children
        seen += 1
        if seen + remaining > elements_max:
            raise OverBudgetError(f"more than {elements_max} objects")


class ListBudget:
    """A msgpack ``list_hook`` that counts a batch's decoded lists, and raises if over the limit."""

    def __init__(self, lists_max: int) -> None:
        self._remaining = lists_max

    def __call__(self, entries: list[Any]) -> list[Any]:
        """Count one list."""
        self._remaining -= 1
        if self._remaining < 0:
            raise OverBudgetError("more lists than the batch has columns and records")
        return entries


def reject_map(_: dict[Any, Any]) -> Any:
    """A msgpack ``object_hook`` that rejects every map.

    A valid batch has no maps, and even empty maps would use memory.
    """
    raise OverBudgetError("unexpected map in a batch")
