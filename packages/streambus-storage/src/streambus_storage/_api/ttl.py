"""`Expiring`: entries with a time to live (TTL).

Each value is prefixed with its deadline, so reads can hide expired entries. A separate index orders
the keys by deadline. Writes remove expired entries in batches, and `Expiring.sweep` removes all.
"""

from __future__ import annotations

import contextlib
import math
import struct
import time
from bisect import bisect_right
from typing import TYPE_CHECKING

from streambus_storage._interpreter import reentrant_lock
from streambus_storage._keys import as_key, as_value
from streambus_storage.errors import (
    ConflictError,
    CorruptionError,
    DiskFullError,
    InvalidArgumentError,
    InvalidTypeError,
    NotFoundError,
    StorageIOError,
    WriteStallError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import TypeGuard

    from streambus_storage._api.tree import LSMTree, TreeView
    from streambus_storage._batch import WriteBatch
    from streambus_storage._keys import Buffer
    from streambus_storage._read.scan import Pair

ENTRIES, DEADLINES = b"e", b"t"

_DEADLINE = struct.Struct(">Q")
"""Milliseconds since the epoch, big-endian so that deadlines sort as bytes; 0 means no expiry."""

SWEEP_ENTRIES_PER_WRITE = 32
"""Maximum number of expired entries that one write removes, so removal outpaces insertion."""

SWEEP_PAUSE_WRITES = 15
"""Writes that do not sweep after a complete sweep, so that many entries share a transaction."""

SWEEP_BATCH_ENTRIES = 1_000

TTL_SECONDS_MAX = 1e15
"""The maximum TTL, chosen so that the expiry time in milliseconds fits into 63 bits."""


class Expiring:
    """A map whose entries can expire. Pass a tree or view that nothing else writes to.

    ``sessions = Expiring(tree.named("sessions"))``. Thread-safe. Entries expire by the system's
    clock, even while the tree is closed. The maximum key length is ten bytes less than
    `KEY_BYTES_MAX`.
    """

    def __init__(self, view: TreeView | LSMTree, *, clock: Callable[[], float] = time.time) -> None:
        """Wrap a tree or view; ``clock`` returns seconds since the epoch."""
        self._view = view
        self._entries = view.prefixed(ENTRIES)
        self._clock = clock
        self._next_expiry_ms = (
            0.0  # nothing expires before this, in milliseconds; guarded by `_lock`
        )
        self._lock = reentrant_lock()  # a signal handler may write, too
        self._pause_writes = 0  # unguarded: a race only moves a sweep

    def put(
        self,
        key: Buffer,
        value: Buffer,
        *,
        ttl_seconds: float | None = None,
        sync: bool = False,
    ) -> None:
        """Store ``value`` under ``key``, with an optional TTL; raises as `LSMTree.put`.

        Args:
            key: The key, at most `KEY_BYTES_MAX` minus 10 bytes long.
            value: Any bytes.
            ttl_seconds: The time to live, > 0; None for no expiry.
            sync: Return only when the write is durable.
        """
        name, content = as_key(key), as_value(value)
        now = self._now()
        deadline = 0 if ttl_seconds is None else now + _as_milliseconds(ttl_seconds)
        with self._view.batch(sync=sync) as batch:
            self._drop_deadline(batch, name)
            batch.put(ENTRIES + name, _DEADLINE.pack(deadline) + content)
            if deadline:
                batch.put(DEADLINES + _DEADLINE.pack(deadline) + name, b"")
        if deadline:
            with self._lock:
                self._next_expiry_ms = min(self._next_expiry_ms, deadline)
        self._pause_writes -= 1
        if now >= self._next_expiry_ms and self._pause_writes < 0:
            # Raising these errors would wrongly imply that nothing was written. A later write
            # repeats the sweep.
            with contextlib.suppress(DiskFullError, WriteStallError):
                removed, more = self._sweep_batch(now, SWEEP_ENTRIES_PER_WRITE, by_range=False)
                self._pause_writes = SWEEP_PAUSE_WRITES if removed and not more else 0

    def _drop_deadline(self, batch: WriteBatch, name: bytes) -> None:
        """Delete the index key of the entry that ``batch`` replaces.

        If a concurrent write or a failed read leaves an index key behind, a sweep removes it.
        """
        try:
            stored = self._entries.get(name)
        except CorruptionError, StorageIOError:
            return
        if stored is not None and any(deadline := stored[: _DEADLINE.size]):
            batch.delete(DEADLINES + deadline + name)

    def get(self, key: Buffer, default: bytes | None = None) -> bytes | None:
        """Return the value of ``key``, or ``default``; raises as `LSMTree.get`."""
        stored = self._entries.get(key)
        return stored[_DEADLINE.size :] if self._is_unexpired(stored, self._now()) else default

    def __contains__(self, key: Buffer) -> bool:
        return self.get(key) is not None

    def ttl_seconds(self, key: Buffer) -> float | None:
        """Return the remaining TTL of ``key``, or None if the key never expires.

        Raises as `get`, and `NotFoundError` if the key does not exist or has expired.
        """
        stored, now = self._entries.get(key), self._now()
        if not self._is_unexpired(stored, now):
            raise NotFoundError(as_key(key))
        deadline = _DEADLINE.unpack_from(stored)[0]
        return (deadline - now) / 1000 if deadline else None

    def delete(self, key: Buffer, *, sync: bool = False) -> None:
        """Remove ``key`` if it exists; raises as `LSMTree.delete`."""
        name = as_key(key)
        with self._view.batch(sync=sync) as batch:
            self._drop_deadline(batch, name)
            batch.delete(ENTRIES + name)

    def scan(
        self,
        start: Buffer | None = None,
        stop: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        reverse: bool = False,
    ) -> Iterator[Pair]:
        """Yield the entries that have not expired; see `LSMTree.scan`."""
        scan, now = self._entries.scan(start, stop, prefix=prefix, reverse=reverse), self._now()
        return (
            (key, stored[_DEADLINE.size :])
            for key, stored in scan
            if self._is_unexpired(stored, now)
        )

    def sweep(self) -> int:
        """Remove all expired entries and return their count. Writes also remove some."""
        removed = 0
        while True:
            count, more = self._sweep_batch(self._now(), SWEEP_BATCH_ENTRIES, by_range=True)
            removed += count
            if not more:
                return removed

    def _now(self) -> int:
        return int(self._clock() * 1000)

    def _is_unexpired(self, stored: bytes | None, now: int) -> TypeGuard[bytes]:
        if stored is None:
            return False
        deadline = _DEADLINE.unpack_from(stored)[0]
        return not deadline or deadline > now

    def _sweep_batch(self, now: int, count_max: int, *, by_range: bool) -> tuple[int, bool]:
        """Remove the oldest expired entries; return their count and whether more may remain."""
        with self._lock:
            self._next_expiry_ms = math.inf  # concurrent writes may lower it again
        removed, next_expiry_ms = 0, float(now)
        try:
            with self._view.snapshot() as snapshot:
                due = list(snapshot.keys(DEADLINES, DEADLINES + b"\xff", limit=count_max + 1))
            deadlines = [_DEADLINE.unpack_from(key, len(DEADLINES))[0] for key in due]
            expired = due[: min(count_max, bisect_right(deadlines, now))]
            if expired:
                removed = self._remove(expired[-1] + b"\0", by_range=by_range)
            next_expiry_ms = deadlines[len(expired)] if len(expired) < len(due) else math.inf
        except ConflictError:  # an entry was overwritten; a later write retries the sweep
            removed = 0
        finally:
            with self._lock:
                self._next_expiry_ms = min(self._next_expiry_ms, next_expiry_ms)
        return removed, next_expiry_ms <= now

    def _remove(self, stop: bytes, *, by_range: bool) -> int:
        """Remove entries whose expiry index key is below ``stop``; return how many existed.

        ``by_range`` clears the index with a range delete. A full disk accepts that, but it fills
        the memtable faster than a few point deletes.

        Raises:
            ConflictError: An entry was overwritten concurrently, or a deadline was added in that
                range.
        """
        removed, offset = 0, len(DEADLINES)
        with self._view.transaction() as transaction:
            for key in list(transaction.keys(DEADLINES, stop)):
                name = ENTRIES + key[offset + _DEADLINE.size :]
                stored = transaction.get(name)
                if stored is not None and stored.startswith(key[offset : offset + _DEADLINE.size]):
                    transaction.delete(name)
                    removed += 1
                if not by_range:
                    transaction.delete(key)
            if by_range:
                transaction.delete_range(DEADLINES, stop)
        return removed


def _as_milliseconds(ttl_seconds: object) -> int:
    """Check a time to live, and return it in milliseconds, at least 1."""
    if not isinstance(ttl_seconds, int | float):
        raise InvalidTypeError(f"ttl_seconds must be a number, not {type(ttl_seconds).__name__}")
    if not 0 < ttl_seconds <= TTL_SECONDS_MAX:
        raise InvalidArgumentError(
            f"ttl_seconds must be positive and at most {TTL_SECONDS_MAX:g}, not {ttl_seconds};"
            " use None for no expiry"
        )
    return max(1, int(ttl_seconds * 1000))
