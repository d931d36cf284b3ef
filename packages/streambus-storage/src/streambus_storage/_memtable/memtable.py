"""The memtable: the writes that are not yet in a table.

Theory of operation: a dict holds the newest version of each key. So a write costs a dict store,
whatever the order of the keys. Keys are sorted lazily and in bulk; see `key_order`.
(Measured side by side, random keys: a SortedDict insert 3.0 µs, a dict store with sorting in runs
0.6 µs.)

Rules:

- A version that a live snapshot may see is kept in a list behind the newest one; all others
  are dropped when they are overwritten. The caller passes the newest snapshot's sequence number.
- Sequence numbers are needed only to order writes relative to read views, range deletes and value
  log locations (`value_offsets`). Creating any of these sets `tracks_sequences`. Until then, values
  are stored without a sequence number. Such a value counts as the memtable's first write: newer
  than all earlier memtables, and older than every numbered write.
- Range deletes are an immutable `RangeTombstones`, replaced atomically **after** the point writes
  of the same batch are applied. A reader that reads the range tombstones first and the dict second
  sees each key either before or after the batch.
- Writing is guarded by the tree's write lock; `get_latest`, `get_at` and `slices` are not.
- A signal handler may raise at any function call, in the middle of a method, too. Related fields
  are therefore updated together, with no function call between the updates.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import pairwise
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from streambus_storage._memtable.key_order import RUN_KEYS, SLICE_KEYS_MAX, KeyOrder
from streambus_storage._memtable.range_tombstones import RangeTombstones
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from streambus_storage._env.deferred_free import DeferredFree
    from streambus_storage._memtable.key_order import OrderSnapshot

ENTRY_OVERHEAD_BYTES = 200
"""Overhead per entry: two bytes headers (66), `SEQUENCE_OVERHEAD_BYTES`, dict and list slots."""

SEQUENCE_OVERHEAD_BYTES = 88
"""Memory saved by storing a value without its sequence number: a tuple (56) and an int (32)."""

BARE_OVERHEAD_BYTES = ENTRY_OVERHEAD_BYTES - SEQUENCE_OVERHEAD_BYTES

RANGE_OVERHEAD_BYTES = 16_384
"""The size charged for a range delete: high, so that a memtable never holds many thousands."""

Entry = tuple[Any, ...]
"""(sequence, value) or (sequence, value, older entries); a None value is a delete.

The older entries ascend by sequence. Readers bisect that list without a lock, so a writer only
appends to it or replaces it.
"""

Stored = Entry | bytes
"""A memtable value: an `Entry` with a sequence number, or plain bytes if no number is needed."""

EXTRA_KEYS = 2
"""Extra keys that a scan fetches from each memtable, beyond an even share of the request."""


class MemTable:
    """The newest writes of a tree, in memory.

    Attributes:
        segment: Number of the log segment that holds the same writes.
        first_sequence: Sequence number of the memtable's first write.
        last_sequence: Sequence number of the last write, or ``first_sequence - 1`` if empty.
        bytes: Approximate memory held.
        deletes: The number of point deletes that were written.
        range_tombstones: The deleted ranges, by key.
        range_deletes: (sequence, start, stop) of each range delete, oldest first.
        entries: Newest version of each key.
        tracks_sequences: All further writes keep their sequence numbers; see the module's rules.
        order: The order of the keys.
        value_offsets: By key, the sequence number and WAL offset of each candidate for the value
            log.
        deferred_free: The queue that frees the entries later, or None to free them immediately.
        snapshots: The ascending sequence numbers of the open snapshots, or None if unknown.
    """

    __slots__ = (
        "_sequenced_count",
        "bytes",
        "deferred_free",
        "deletes",
        "entries",
        "first_sequence",
        "last_sequence",
        "order",
        "range_deletes",
        "range_tombstones",
        "segment",
        "snapshots",
        "tracks_sequences",
        "value_offsets",
    )

    def __init__(self, segment: int, first_sequence: int) -> None:
        self.deferred_free: DeferredFree | None = None
        self.segment = segment
        self.first_sequence = first_sequence
        self.last_sequence = first_sequence - 1
        self.bytes = 0
        self.deletes = 0
        self.range_tombstones = RangeTombstones()
        self.entries: dict[bytes, Stored] = {}
        self.tracks_sequences = False
        self._sequenced_count = 0
        self.range_deletes: list[tuple[int, bytes, bytes]] = []
        self.snapshots: list[int] | None = None
        self.value_offsets: dict[bytes, tuple[int, int]] = {}
        self.order = KeyOrder(self.entries)

    def __del__(self) -> None:
        """Queue the entries to be freed incrementally."""
        deferred_free = getattr(
            self, "deferred_free", None
        )  # missing if `__init__` was interrupted
        if deferred_free is not None:
            deferred_free.leave(self.entries)

    @property
    def user_bytes(self) -> int:
        """Total size of all keys and values written, including overwritten ones.

        A batch is counted at its encoded size.
        """
        operations = self.last_sequence - self.first_sequence + 1
        ranges = len(self.range_deletes)
        return (
            self.bytes
            - BARE_OVERHEAD_BYTES * (operations - ranges)
            - SEQUENCE_OVERHEAD_BYTES * self._sequenced_count
            - RANGE_OVERHEAD_BYTES * ranges
        )

    def put(self, sequence: int, key: bytes, value: bytes | None, snapshot: int) -> None:
        """Store one version; ``snapshot`` is the newest live snapshot's sequence, or -1."""
        self.last_sequence = sequence  # before the entry: see `slices`
        entries = self.entries
        if value and not self.tracks_sequences:
            size = len(key) + len(value) + BARE_OVERHEAD_BYTES
            entries[key] = value
        else:
            size = len(key) + len(value or b"") + ENTRY_OVERHEAD_BYTES
            if value is None:
                self.deletes += 1  # before the entry: readers rely on it
            if key in entries:
                old = self.to_entry(entries[key])
                if old[0] <= snapshot:
                    entries[key] = (sequence, value, self._retain(old))
                else:
                    entries[key] = (sequence, value, old[2]) if len(old) == 3 else (sequence, value)
            else:
                entries[key] = (sequence, value)
            self._sequenced_count += 1
        self.bytes += size
        if len(entries) - self.order.sorted_count >= RUN_KEYS:
            self.order.seal()

    def _retain(self, entry: Entry) -> list[Entry]:
        """Return the older entries for the write that replaces ``entry``, which a snapshot sees."""
        if len(entry) == 2:
            return [entry]
        older: list[Entry] = entry[2]
        snapshots = self.snapshots
        # Each snapshot needs one version, so pruning halves the list: amortized O(1) per write.
        if snapshots is not None and len(older) > 2 * len(snapshots):
            older = [
                each
                for each, newer in pairwise([*older, entry])
                if bisect_left(snapshots, each[0]) < bisect_left(snapshots, newer[0])
            ]
        older.append(entry[:2])
        return older

    def put_batch(
        self, sequence: int, keys: list[bytes], values: list[bytes | None], size: int, snapshot: int
    ) -> None:
        """Store a batch of keys and values under consecutive sequence numbers.

        ``size`` is the batch's encoded size in bytes.
        """
        entries, count = self.entries, len(keys)
        fresh: Any
        if not self.tracks_sequences and all(values):
            fresh, numbered_count = zip(keys, values, strict=True), 0
        else:
            fresh, numbered_count = {}, count
            if entries.keys().isdisjoint(keys):
                versions = zip(range(sequence, sequence + count), values, strict=True)
                fresh = dict(zip(keys, versions, strict=True))
            if len(fresh) < count:  # some keys are overwritten, and snapshots may need them
                for key, value in zip(keys, values, strict=True):
                    self.put(sequence, key, value, snapshot)
                    sequence += 1
                return
            if not all(values):
                self.deletes += values.count(None)
        self.last_sequence = sequence + count - 1  # before the entries: see `slices`
        entries |= fresh
        self.bytes += size + BARE_OVERHEAD_BYTES * count + SEQUENCE_OVERHEAD_BYTES * numbered_count
        self._sequenced_count += numbered_count
        if len(entries) - self.order.sorted_count >= RUN_KEYS:
            self.order.seal()

    def delete_range(self, sequence: int, start: bytes, stop: bytes) -> None:
        """Delete the writes older than ``sequence`` in [start, stop)."""
        self.tracks_sequences = True
        self.range_tombstones = self.range_tombstones.add(start, stop, sequence)
        self.bytes += len(start) + len(stop) + RANGE_OVERHEAD_BYTES
        self.range_deletes += [(sequence, start, stop)]
        self.last_sequence = max(self.last_sequence, sequence)

    def to_entry(self, stored: Stored) -> Entry:
        """Convert a stored value to an `Entry`, adding a sequence number if it has none."""
        return (self.first_sequence, stored) if isinstance(stored, bytes) else stored

    def entry(self, key: bytes) -> Entry | None:
        """Return the newest version of ``key``, ignoring range tombstones, or None."""
        stored = self.entries.get(key)
        return None if stored is None else self.to_entry(stored)

    def get_latest(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return whether the memtable has ``key``, and its newest value (None if deleted).

        Lock-free: see the module's rules for the order of the two reads.
        """
        tombstones = self.range_tombstones
        entry = self.entry(key)
        if tombstones.starts:
            deleted = tombstones.covering_sequence(key)
            if deleted > (-1 if entry is None else entry[0]):
                return True, None
        if entry is None:
            return False, None
        return True, entry[1]

    def get_at(
        self, key: bytes, sequence: int, tombstones: RangeTombstones
    ) -> tuple[bool, bytes | None]:
        """Return whether ``key`` had been written by ``sequence``, and its value at that point.

        ``tombstones`` are the range tombstones as of ``sequence``. A deleted key has the value
        None.
        """
        entry = self.entry(key)
        if entry is not None and entry[0] > sequence:
            entry = _older_version(entry, sequence)
        if tombstones.starts and tombstones.covering_sequence(key) > (
            -1 if entry is None else entry[0]
        ):
            return True, None
        if entry is None:
            return False, None
        return True, entry[1]

    def slices(
        self,
        order_snapshot: OrderSnapshot,
        sequence: int,
        tombstones: RangeTombstones,
        start: bytes,
        stop: bytes,
        count: int,
        *,
        reverse: bool = False,
    ) -> Iterator[tuple[list[bytes], list[bytes | None]]]:
        """Yield (keys, values) of [start, stop) as of ``sequence``, in slices as `KeyOrder` does.

        ``order_snapshot`` is the snapshot of ``order`` at that time. Deleted keys have the value
        None; keys first written after ``sequence`` are skipped.
        """
        for keys in self.order.slices(order_snapshot, start, stop, count, reverse=reverse):
            found = look_up(self.entries, keys)
            # Writers raise last_sequence before they store: if it is still low, nothing in
            # ``found`` is too new.
            is_covered = bool(tombstones.overlapping(keys[0], keys[-1] + b"\0", 1))
            if self.last_sequence <= sequence and not is_covered:
                yield keys, values_of(found)
                continue
            values: list[bytes | None] = []
            known: list[bytes] = []
            for key, newest in zip(keys, found, strict=True):
                entry: Entry | None = self.to_entry(newest)
                if entry is not None and entry[0] > sequence:
                    entry = _older_version(entry, sequence)
                if entry is None:
                    continue
                known.append(key)
                values.append(
                    None
                    if is_covered and tombstones.covering_sequence(key) > entry[0]
                    else entry[1]
                )
            if known:
                yield known, values


def look_up(entries: dict[bytes, Any], keys: list[bytes]) -> Sequence[Any]:
    """Return the stored values of one or more keys.

    In a large dict this is three times as fast as a loop, because the cache misses overlap.
    """
    return itemgetter(*keys)(entries) if len(keys) > 1 else (entries[keys[0]],)


def values_of(found: Iterable[Stored]) -> list[Any]:
    """Return the newest value of each key, or None for a tombstone."""
    return [stored if type(stored) is bytes else stored[1] for stored in found]


def _older_version(entry: Entry, sequence: int) -> Entry | None:
    """Return the version as of ``sequence``, which precedes ``entry``; None if there was none."""
    older: Sequence[Entry] = entry[2] if len(entry) == 3 else ()
    at = bisect_left(older, (sequence + 1,))
    return older[at - 1] if at else None


class MemView(NamedTuple):
    """A memtable with a snapshot of its range tombstones and key order."""

    memtable: MemTable
    intervals: RangeTombstones
    moment: OrderSnapshot


def merge_memtables(
    views: Sequence[MemView],
    sequence: int,
    low: bytes,
    high: bytes,
    first_count: int,
    *,
    reverse: bool,
) -> Iterator[tuple[list[bytes], list[bytes | None]]]:
    """Merge the slices of ``views``, which are ordered newest first and have no range tombstones.

    Scattered memory lookups dominate a short scan, so the keys are merged first and only the
    returned keys are looked up. The first slice has up to ``first_count`` entries, and each later
    slice is four times as large.
    """
    while low < high:
        count = min(first_count, EXTRA_KEYS + 2 * first_count // len(views))
        owners: dict[bytes, MemTable] = {}
        last_keys: list[bytes] = []  # the last key fetched from each memtable
        for memtable, _, order_snapshot in reversed(views):  # oldest first, so that the newest wins
            keys = memtable.order.keys_in_range(order_snapshot, low, high, count, reverse=reverse)
            if keys:
                owners.update(dict.fromkeys(keys, memtable))
                last_keys.append(keys[0 if reverse else -1])
        if not last_keys:
            return
        keys = sorted(owners)
        if reverse:
            keys = keys[bisect_left(keys, max(last_keys)) :][-first_count:]
            high = keys[0]
        else:
            keys = keys[: bisect_right(keys, min(last_keys))][:first_count]
            low = keys[-1] + b"\0"
        found = [owners[key].entries[key] for key in keys]
        # Writers raise last_sequence before they store: if it is still low, nothing is too new.
        if views[0].memtable.last_sequence <= sequence:
            yield keys, values_of(found)
        else:
            known = [(key, value) for key in keys for value in _value_at(views, key, sequence)]
            if known:
                yield [key for key, _ in known], [value for _, value in known]
        first_count = min(SLICE_KEYS_MAX, first_count * 4)


def _value_at(views: Sequence[MemView], key: bytes, sequence: int) -> Iterator[bytes | None]:
    """Yield the value of ``key`` as of ``sequence``, or nothing if no memtable had the key yet."""
    for memtable, tombstones, _ in views:
        is_known, value = memtable.get_at(key, sequence, tombstones)
        if is_known:
            yield value
            return
