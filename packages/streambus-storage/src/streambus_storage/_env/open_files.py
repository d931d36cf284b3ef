"""The limit on open table files: the process's descriptors are shared with other code.

Evicting a table releases its file handle. Reads in progress keep the handle open until they finish,
and the next read reopens the file.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from typing import Any, Protocol


class Evictable(Protocol):
    """A table or value log segment whose file handle can be evicted."""

    def evict_handle(self) -> None:
        """Drop the handle; open it again when it is needed."""


class OpenFiles:
    """Keeps at most ``files_max`` tables open, oldest out first. Thread-safe.

    ``_lock`` guards the queue.
    """

    def __init__(self, files_max: int) -> None:
        self._files_max = files_max
        self._lock = threading.Lock()
        self._queue: deque[weakref.ref[Any]] = deque()

    def add(self, table: Evictable) -> None:
        """Note that ``table`` was opened, and evict the oldest handle if there are too many."""
        with self._lock:
            self._queue.append(weakref.ref(table))
            if len(self._queue) <= self._files_max:
                return
            oldest = self._queue.popleft()()
        if oldest is not None:
            oldest.evict_handle()
