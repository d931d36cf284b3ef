"""The keys of an ordered queue that have an active record, and the records behind them. Pure."""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections import defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_BUCKETS = 4_093


class ActiveKeys:
    """A set of key hashes, each with a list of blocked offsets.

    A million records in backoff keep their keys active, at about 70 bytes each in a set. So beyond
    ``unpacked_max``, keys go to sorted arrays, which are slower and take 8 bytes each.
    """

    def __init__(self, unpacked_max: int = 16_000) -> None:
        self._unpacked_max = unpacked_max
        self._unpacked: set[int] = set()
        self._packed: dict[int, array[int]] = defaultdict(lambda: array("Q"))
        self._blocked: dict[int, array[int]] = {}

    def activate(self, key: int) -> bool:
        """Add a key; return False if it was active."""
        if key in self._unpacked:
            return False
        if self._packed and (bucket := self._packed.get(key % _BUCKETS)):
            index = bisect_left(bucket, key)
            if index < len(bucket) and bucket[index] == key:
                return False
        if len(self._unpacked) < self._unpacked_max:
            self._unpacked.add(key)
        else:
            insort(self._packed[key % _BUCKETS], key)
        return True

    def add(self, start: int, keys: Iterable[int]) -> list[int]:
        """Add consecutive records, except those with the key 0; return the blocked offsets."""
        blocked, offsets = self._blocked, []
        for offset, key in enumerate(keys, start):
            if (behind := blocked.get(key)) is None:
                if not key or self.activate(key):
                    continue
                behind = blocked[key] = array("q")
            behind.append(offset)
            offsets.append(offset)
        return offsets

    def advance(self, keys: Iterable[int]) -> dict[int, int]:
        """End the active record of each key; return the successors' keys by offset."""
        blocked, successors = self._blocked, {}
        for key in keys:
            if behind := blocked.get(key):
                successors[behind.pop(0)] = key
                if not behind:
                    del blocked[key]
            elif key in self._unpacked:
                self._unpacked.remove(key)
            else:
                bucket = self._packed[key % _BUCKETS]
                del bucket[bisect_left(bucket, key)]
        return successors

    def swap(self, key: int, active: int, blocked: int) -> None:
        """Activate a blocked offset, and put the active one first behind it."""
        self._blocked[key].remove(blocked)
        self._blocked[key].insert(0, active)

    def skip_until(self, key: int, is_tracked: Callable[[int], object]) -> None:
        """Drop a key's first blocked records, as long as they are no longer tracked."""
        for index, offset in enumerate(self._blocked.get(key, ())):
            if is_tracked(offset):
                del self._blocked[key][:index]
                return
        self._blocked.pop(key, None)
