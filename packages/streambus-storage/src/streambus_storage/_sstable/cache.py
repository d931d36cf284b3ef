"""The block cache: blocks of all tables of a tree, within a limit of bytes.

A table keeps its own blocks in a list, so that a hit costs an index and no hash. The cache only
decides which block leaves, by the clock algorithm. A hand goes round, spares the blocks that were
used since it came last, and drops the others.

A full cache takes the block of a get or a short scan only when it has been missed repeatedly, as 2Q
does (Johnson and Shasha, 1994). Most such blocks are not read again in time. Keeping one would drop
a better block, and makes its read half as dear again.
"""

from __future__ import annotations

import threading
import weakref
from array import array
from collections import deque
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from streambus_storage._env.deferred_free import Remains


MISSES_TO_ENTER = 3
"""Of uniform reads from four times the cache's size, 2 would keep a third, and 3 a twelfth."""

History = tuple["array[int]", bytearray]
"""For each block of an owner: `BlockCache.misses` at its last miss, and its misses in a row."""


def new_history(blocks: int) -> History:
    """Return the history of so many blocks that were never missed."""
    return array("Q", [0]) * blocks, bytearray(blocks)


class Cached(Protocol):
    """An entry of the cache.

    Attributes:
        cost: Bytes that it takes.
        used: Counts the readers that found it there.
        place: The cache's own note of it.
    """

    cost: int
    used: int
    place: Place | None


class Place:
    """Where a cached block is, as the clock's hand finds it."""

    __slots__ = ("cost", "index", "owner")

    def __init__(self, owner: Owner, index: int) -> None:
        self.owner = weakref.ref(owner)
        self.index = index
        self.cost = 0


class Owner(Protocol):
    """A table: the place where cached blocks are."""

    blocks: list[Any]


class BlockCache:
    """A clock cache of blocks. Thread-safe; ``_lock`` guards everything but the owners' lists.

    Attributes:
        bytes: Held at present.
        bytes_max: The limit.
        misses: Blocks that had to be read; approximate under threads.
    """

    def __init__(self, bytes_max: int, remains: Remains | None = None) -> None:
        """Begin empty; ``remains``: where an owner's blocks are left when it dies."""
        self._remains = remains
        self.bytes = 0
        self.bytes_max = bytes_max
        self._hits = 0  # hits of blocks whose own count was cleared
        self.misses = 0
        self._lock = threading.Lock()
        self._clock: deque[Place] = deque()

    def admits(self, history: History, index: int, cost: int) -> bool:
        """Count a miss of an owner's block; report whether the block is worth keeping.

        Takes no lock: a race between threads only keeps a block sooner or later.
        """
        self.misses = misses = self.misses + 1
        if cost <= self.bytes_max - self.bytes:
            return True
        times, streaks = history
        is_recent = misses - times[index] <= len(self._clock)  # the cache would have had it
        streak = streaks[index] + 1 if is_recent else 1
        times[index], streaks[index] = misses, streak % MISSES_TO_ENTER
        return streak == MISSES_TO_ENTER

    def put(self, owner: Owner, index: int, block: Cached, *, evict: bool = True) -> None:
        """Keep ``block`` at ``owner.blocks[index]``, and let others go to make room.

        Another form of the same block makes way for it. Without ``evict`` nothing else does: where
        there is no room left, all stays as it is.
        """
        with self._lock:
            before = owner.blocks[index]
            if block.cost > (self.bytes_max if evict else self.bytes_max - self.bytes):
                return
            if before is None:
                place = Place(owner, index)
                self._clock.append(place)
            else:
                place = before.place
                self._hits += before.used
            self.bytes += block.cost - place.cost
            place.cost = block.cost
            block.place = place
            owner.blocks[index] = block
            while self.bytes > self.bytes_max:
                self._evict_one()

    def leave(self, blocks: list[Any]) -> None:
        """Hand over a dying owner's blocks. Called from its destructor: takes no lock."""
        if self._remains is not None:
            self._remains.leave(blocks)

    def hits(self) -> int:
        """Return how often a block was found (approximate under threads). Cost: O(blocks)."""
        with self._lock:
            live = 0
            for place in self._clock:
                owner = place.owner()
                block = owner.blocks[place.index] if owner is not None else None
                if block is not None:
                    live += block.used
            return self._hits + live

    def _evict_one(self) -> None:
        place = self._clock.popleft()
        owner = place.owner()
        if owner is not None:
            block = owner.blocks[place.index]
            if block is not None and block.used:
                self._hits += block.used
                block.used = 0
                self._clock.append(place)
                return
            owner.blocks[place.index] = None
        self.bytes -= place.cost
