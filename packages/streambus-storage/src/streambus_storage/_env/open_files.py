"""The limit on open table files: the process's descriptors are shared with other code.

Evicting a table releases its file handle. Reads in progress keep the handle open until they finish,
and the next read reopens the file.
"""

from __future__ import annotations

import os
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

    def __init__(self, files_max: int, *, read_only: bool = False) -> None:
        """Use at most half of the process's descriptors; a quarter for a read-only tree."""
        limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1
        share = limit // (4 if read_only else 2)
        self._files_max = min(files_max, share) if share > 0 else files_max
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
