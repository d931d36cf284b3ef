"""The limits on open table files, and on the memory of their indexes and filters.

Evicting a table releases its file handle. Reads in progress keep the handle open until they finish,
and the next read reopens the file.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any, Protocol

from streambus_storage._env.thread_locks import is_owned
from streambus_storage._interpreter import reentrant_lock

if TYPE_CHECKING:
    import threading

INDEX_CACHE_BYTES = 256 << 20
"""The default limit, which holds the indexes and filters of about 10 GB of small entries."""
_PRUNE_MIN = 16


class Evictable(Protocol):
    """A table or value log segment whose file handle can be evicted."""

    def evict_handle(self) -> None:
        """Drop the handle; open it again when it is needed."""


class Indexed(Protocol):
    """A table, whose index and filter take ``index_bytes`` of memory."""

    index_bytes: int

    def drop_index(self) -> None:
        """Free the index and filter; load them again when they are needed."""


class OpenFiles:
    """Keeps at most ``files_max`` tables open, oldest out first. Thread-safe.

    It takes no lock, because its callers hold their table's lock, which a signal handler's read may
    wait for. Each change of a queue is one atomic operation.
    """

    def __init__(
        self, files_max: int, index_bytes_max: int = INDEX_CACHE_BYTES, *, read_only: bool = False
    ) -> None:
        """Use at most half of the process's descriptors; a quarter for a read-only tree."""
        limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1
        share = limit // (4 if read_only else 2)
        self._files_max = min(files_max, share) if share > 0 else files_max
        self._table_locks: set[weakref.ref[threading.RLock]] = set()
        self._queue: deque[weakref.ref[Any]] = deque()
        self._prune_at = _PRUNE_MIN
        self._index_bytes_max = index_bytes_max
        self._indexed: dict[int, weakref.ref[Indexed]] = {}  # by `id`, oldest first

    def new_lock(self) -> threading.RLock:
        """Return the lock under which a table opens its file. A signal handler may enter it."""
        lock = reentrant_lock()
        self._table_locks.add(weakref.ref(lock, self._table_locks.discard))
        return lock

    def is_blocked_by_caller(self) -> bool:
        """Whether the calling thread holds a lock from `new_lock`."""
        locks = [reference() for reference in self._table_locks.copy()]
        return any(map(is_owned, filter(None, locks)))

    def add(self, table: Evictable) -> None:
        """Note that ``table`` was opened, and evict the oldest handle if there are too many."""
        queue = self._queue
        queue.append(weakref.ref(table))
        with contextlib.suppress(IndexError):  # other threads hold the remaining entries
            if len(queue) >= self._prune_at:
                self._prune()
            if len(queue) > self._files_max and (oldest := queue.popleft()()) is not None:
                oldest.evict_handle()

    def _prune(self) -> None:
        """Forget deleted tables, at amortized cost."""
        queue = self._queue
        for _ in range(len(queue)):
            reference = queue.popleft()
            if reference() is not None:
                queue.append(reference)
        self._prune_at = max(_PRUNE_MIN, 2 * len(queue))

    def add_index(self, table: Indexed) -> None:
        """Note that ``table`` loaded its index or filter, and drop the oldest beyond the limit."""
        indexed = self._indexed
        indexed.pop(id(table), None)
        older = indexed.copy()
        indexed[id(table)] = weakref.ref(table)
        size = table.index_bytes
        for key, reference in reversed(older.items()):
            other = reference()
            if other is not None and other.index_bytes:
                size += other.index_bytes
                if size <= self._index_bytes_max:
                    continue
                other.drop_index()
            if indexed.get(key) is reference:
                indexed.pop(key, None)
