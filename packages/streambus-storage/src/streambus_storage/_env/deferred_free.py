"""Frees the memory of released memtables and tables incrementally.

Freeing a dict of 100,000 entries, or a table's cached blocks, in one call holds the interpreter
lock for tens of milliseconds. Such containers are queued here, and a worker empties them in small
steps.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

ENTRIES_PER_STEP = 32
"""Entries freed per step. Freeing a value of 64 KiB takes about 7 µs, and a small one 0.1 µs."""

BLOCKS_PER_STEP = 4
"""Blocks freed per step. A decoded block has about a hundred entries."""


class DeferredFree:
    """A queue of containers to free. Thread-safe, because deque operations are atomic."""

    __slots__ = ("_queue",)

    def __init__(self) -> None:
        self._queue: deque[dict[Any, Any] | list[Any]] = deque()

    def leave(self, container: dict[Any, Any] | list[Any]) -> None:
        """Queue a container. Called from its owner's destructor."""
        if container:
            self._queue.append(container)

    def drain(self, tick: Callable[[int], None]) -> None:
        """Free all queued containers in small steps, calling ``tick`` after each step.

        If a tick raises, the exception propagates and the rest is not freed yet.
        """
        while True:
            try:
                container = self._queue.popleft()
            except IndexError:
                return
            try:
                self._free_in_steps(container, tick)
            finally:
                self.leave(container)

    @staticmethod
    def _free_in_steps(container: dict[Any, Any] | list[Any], tick: Callable[[int], None]) -> None:
        while container:
            if isinstance(container, dict):
                for _ in range(min(ENTRIES_PER_STEP, len(container))):
                    container.popitem()
            else:
                del container[-BLOCKS_PER_STEP:]
            tick(0)

    def free_all(self) -> None:
        """Free everything at once."""
        self._queue.clear()
