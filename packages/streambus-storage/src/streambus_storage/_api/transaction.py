"""`Transaction`: reads and writes that take effect as if nobody else had written meanwhile.

Optimistic: nothing is locked. A transaction reads one moment of the tree, with its own changes
above it, and remembers what it has read. When it is committed, its changes are written as one
batch, unless something that it has read was written since: that is a `ConflictError`.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Any

from streambus_storage._api.mapping import Mapping
from streambus_storage._batch import WriteBatch
from streambus_storage._keys import as_value
from streambus_storage._memtable.range_tombstones import Range, inside, union, visible
from streambus_storage._merge import Source
from streambus_storage._read.prefixes import Divisible, prefixed_bounds, prefixed_key
from streambus_storage._read.scan import Capture
from streambus_storage.errors import ClosedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._engine.store import Store
    from streambus_storage._engine.write_path import Writer
    from streambus_storage._env.filesystem import Buffer
    from streambus_storage._read.scan import Sources
    from streambus_storage._read.view import Estimate


class Changes:
    """The newest value of each key that was changed, above the ranges that were deleted.

    Attributes:
        values: By key; None: it was deleted.
        deleted: Ranges, sorted and disjoint. Keys of `values` in these ranges were written later.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes | None] = {}
        self.deleted: list[Range] = []
        self._order: list[bytes] | None = []  # the keys in order; None: to be sorted again

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store a value; None deletes."""
        if key not in self.values:
            self._order = None
        self.values[key] = value

    def delete_range(self, start: bytes, stop: bytes) -> None:
        """Delete everything in [start, stop)."""
        if start < stop:
            self.values = {k: v for k, v in self.values.items() if not start <= k < stop}
            self.deleted = union(self.deleted, [(start, stop)])
            self._order = None

    def find(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return (known, value); (True, None): deleted here."""
        if key in self.values:
            return True, self.values[key]
        return inside(self.deleted, key), None

    def write_to(self, batch: WriteBatch) -> None:
        """Add everything to a batch."""
        for start, stop in self.deleted:
            batch.delete_range(start, stop)
        batch.keys += self.values.keys()
        batch.values += self.values.values()

    def between(self, start: bytes, stop: bytes) -> tuple[list[bytes], list[bytes | None]]:
        """Return keys and values in [start, stop), in order."""
        if self._order is None:
            self._order = sorted(self.values)
        keys = self._order[bisect_left(self._order, start) : bisect_left(self._order, stop)]
        return keys, [self.values[key] for key in keys]


class Overlay:
    """A view with changes above it, as they are at this moment."""

    __slots__ = ("_base", "_deleted", "_keys", "_values")

    def __init__(self, base: Sources, changes: Changes, low: bytes, high: bytes) -> None:
        """Take what there is in [low, high)."""
        self._base = base
        self._deleted = changes.deleted
        self._keys, self._values = changes.between(low, high)

    def sources(self, start: bytes, stop: bytes, few: int, *, reverse: bool) -> list[Source]:
        """See `Sources`."""
        found: list[Source] = []
        low, high = bisect_left(self._keys, start), bisect_left(self._keys, stop)
        if low < high:
            part = self._keys[low:high], self._values[low:high]
            found.append(Source(start, stop, lambda: iter([part])))
        for begin, end in visible(start, stop, self._deleted):
            found += self._base.sources(begin, end, few, reverse=reverse)
        return found

    def estimate(self, low: bytes, high: bytes) -> Estimate:
        """Return about how large [low, high) is, without the changes."""
        return self._base.estimate(low, high)


class Work:
    """The state that a transaction and the views of its parts share.

    Attributes:
        changes: Not written yet.
        keys: The keys of point reads, including missing keys.
        ranges: The ranges that were scanned, as far as each scan got.
        ended: Committed or aborted.
    """

    def __init__(self, store: Store, check: Callable[[], None]) -> None:
        self.store = store
        self.check = check
        with store.write_lock:  # before the view: nothing that is written after it may be missed
            self.watch = store.history.begin(store.last_sequence)
        self.view, self.release = store.view()
        self.changes = Changes()
        self.keys: set[bytes] = set()
        self.ranges: list[Range] = []
        self.ended = False

    def note(self, low: bytes, high: bytes) -> None:
        """Remember that [low, high) was read. A running scan reports a growing range."""
        if self.ranges:
            before = self.ranges[-1]
            if low <= before[0] and before[1] <= high:
                del self.ranges[-1]
        self.ranges.append((low, high))

    def end(self) -> None:
        """Release the transaction's resources."""
        self.ended = True
        self.watch.now()
        self.release.now()


class Transaction(Mapping, Divisible["Transaction"]):
    """Begin one with `LSMTree.transaction`. For one thread at a time.

    As a context manager it commits at the end of the block, and aborts if the block raises. Keys
    that are only written never conflict. A scan counts as having read what it went over: give it a
    ``limit``. Long transactions keep memory, and meet more conflicts.
    """

    __slots__ = ("_prefix", "_sync", "_work", "_writer")

    def __init__(self, work: Work, writer: Writer, prefix: bytes, sync: bool) -> None:
        """Use `LSMTree.transaction`."""
        self._work = work
        self._writer = writer
        self._prefix = prefix
        self._sync = sync

    def __enter__(self) -> Transaction:
        self._open_work()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is None and not self._work.ended:
            self.commit()
        else:
            self.abort()

    def prefixed(self, prefix: Buffer) -> Transaction:
        """Return a view of the keys that begin with ``prefix``: the same transaction."""
        whole = prefixed_key(self._prefix, prefix)
        return Transaction(self._work, self._writer, whole, self._sync)

    def commit(self) -> int:
        """Write the changes, atomically; return the sequence number of the last.

        A transaction that has changed nothing has seen one moment, and always succeeds.

        Raises:
            ConflictError: Something that it has read was written since. Nothing was written: do it
                all again, or let `LSMTree.transact` do that.
            ClosedError: It has ended, or the tree is closed.
            StorageError: As for `LSMTree.write`.
            In each case the transaction has ended.
        """
        work = self._open_work()
        batch = WriteBatch()
        work.changes.write_to(batch)
        try:
            if not batch:
                return work.view.sequence
            sequence = self._writer.write(batch, self._validate)
        finally:
            work.end()
        if self._sync:
            work.store.commit.wait(sequence)
        return sequence

    def abort(self) -> None:
        """End the transaction, and write nothing. Where it has ended, nothing is done."""
        self._work.end()

    def put(self, key: Buffer, value: Buffer) -> None:
        """Store ``value`` under ``key`` when the transaction is committed.

        Raises:
            InvalidTypeError: Key or value are not bytes-like.
            InvalidArgumentError: The key or the value is too long.
            ClosedError: The transaction has ended.
        """
        self._open_work().changes.put(prefixed_key(self._prefix, key), as_value(value))

    def delete(self, key: Buffer) -> None:
        """Remove ``key``, whether it is there or not; else as `put`."""
        self._open_work().changes.put(prefixed_key(self._prefix, key), None)

    def delete_range(self, start: Buffer | None, stop: Buffer | None) -> None:
        """Remove all keys with start <= key < stop, None being an open end; else as `put`."""
        self._open_work().changes.delete_range(*prefixed_bounds(self._prefix, start, stop, None))

    def _set(self, key: Buffer, value: Buffer | None) -> None:
        if value is None:
            self.delete(key)
        else:
            self.put(key, value)

    def _open_work(self) -> Work:
        """Raise `ClosedError` if the transaction or the tree has ended."""
        work = self._work
        work.check()
        if work.ended:
            raise ClosedError("the transaction has ended")
        return work

    def _validate(self) -> None:
        """Raise `ConflictError` if something was written that was read. Under the write lock."""
        work, store = self._work, self._work.store
        memtables, begun = store.present().memtables, work.view.sequence
        store.history.check(memtables, begun, work.keys, work.ranges)

    def _find(self, key: bytes) -> Any:
        work = self._open_work()
        known, value = work.changes.find(key)
        if known:
            return value
        work.keys.add(key)
        return work.view.find(key)

    def _capture(self, low: bytes, high: bytes) -> Capture:
        work = self._open_work()
        view = Overlay(work.view, work.changes, low, high)
        return Capture(view, work.store.retain(work.view.sequence), work.check, work.note)
