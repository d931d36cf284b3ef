"""Raft log storage for the metadata quorum, on the ``meta`` tree.

All keys have the prefix ``raft/``. Each write that Raft requests is one atomic batch. The log after
the last snapshot is held in memory too: the metadata is small, and snapshots keep its log short.
"""

from __future__ import annotations

import contextlib
import threading
from typing import TYPE_CHECKING, Any

import msgpack
from xxhash import xxh3_64_intdigest

from streambus_broker.clocks import monotonic
from streambus_protocol import pack_value
from streambus_raft import (
    EMPTY_SNAPSHOT,
    NUMBER_MAX,
    Entry,
    HardState,
    Membership,
    NodeId,
    SnapshotMeta,
    SnapshotPiece,
    StorageState,
    Term,
    Write,
    decode_membership,
    limit_bytes,
)
from streambus_raft.errors import (
    CompactedError,
    SnapshotGoneError,
    SnapshotMismatchError,
    StorageError,
    StorageFullError,
    UnavailableError,
)
from streambus_storage import DiskFullError, WriteBatch, WriteStallError
from streambus_storage import StorageError as TreeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from random import Random

    from streambus_storage import LSMTree

_ID = b"raft/id"
_HARD_STATE = b"raft/hard"
_START = b"raft/start"
_SNAPSHOT = b"raft/snapshot"
_SNAPSHOT_DATA = b"raft/snapshot-data"
_PARTIAL = b"raft/partial"
_PARTIAL_DATA = b"raft/partial-data"
_LOSS = b"raft/loss"
_LOG = b"raft/log/"
_LOG_END = b"raft/log0"


def _entry_key(index: int) -> bytes:
    return _LOG + index.to_bytes(8, "big")


def _pack_meta(meta: SnapshotMeta) -> bytes:
    packed: bytes = msgpack.packb(
        [meta.index, meta.term, meta.membership.encode(), meta.size_bytes, meta.checksum]
    )
    return packed


def _unpack_meta(data: bytes | None) -> SnapshotMeta | None:
    if data is None:
        return None
    index, term, membership, size_bytes, checksum = msgpack.unpackb(data)
    return SnapshotMeta(index, Term(term), decode_membership(membership), size_bytes, checksum)


class LogGapError(StorageError):
    """An entry is missing in the middle of the log, as `storage repair` can leave it."""


class TreeLogStorage:
    """Stores the Raft log in an LSM tree; implements ``LogStorage`` and ``SelfSyncing``.

    Args:
        tree: The ``meta`` tree; the caller closes it.
        random: Generates the storage's identity, once.
        salvage: Tolerate missing entries; the log must then only be read. Loading stops at the
            first gap after the snapshot, because replaying later entries could give a topic the
            partition ids of a topic whose creation was lost.

    Attributes:
        has_gap: Whether a missing entry was found while the log was opened with ``salvage``.
        clock: Measures syncs, in seconds.
        on_sync: Called with the duration of each background sync, by the thread that syncs.

    Raises:
        StorageFullError: There is no disk space to create a new log.
        LogGapError: An entry is missing.
        StorageError: The tree cannot be read, or its contents are invalid.
    """

    def __init__(self, tree: LSMTree, random: Random, *, salvage: bool = False) -> None:
        self._tree = tree
        self.clock: Callable[[], float] = monotonic
        self.on_sync: Callable[[float], None] = lambda _took_s: None
        self._entries: list[Entry] = []
        self._start_index = 0
        self._start_term = Term(0)
        self._snapshot_lock = threading.Lock()  # snapshots are saved by another thread
        try:
            self._load(random)
            self.has_gap = not self._load_entries()
            if self.has_gap and not salvage:
                raise LogGapError(f"entry {self.last_index() + 1} is missing")
            if self.has_gap and self.last_index() < self._snapshot.index:
                self._reset_to(self._snapshot, self._snapshot_data)
                self._load_entries()
        except DiskFullError as exc:
            raise StorageFullError(str(exc)) from exc
        except (TreeError, msgpack.UnpackException, ValueError, TypeError) as exc:
            raise StorageError(f"the metadata log cannot be read: {exc}") from exc

    def _load(self, random: Random) -> None:
        tree = self._tree
        stored = tree.get(_ID)
        if stored is None:
            self._id = random.randrange(1, NUMBER_MAX)
            tree.put(_ID, self._id.to_bytes(8, "big"))  # synced with the first Raft write
        else:
            self._id = int.from_bytes(stored, "big")
        hard = tree.get(_HARD_STATE)
        self._hard_state = HardState() if hard is None else _hard_state(msgpack.unpackb(hard))
        self._snapshot = _unpack_meta(tree.get(_SNAPSHOT)) or EMPTY_SNAPSHOT
        self._snapshot_data = tree.get(_SNAPSHOT_DATA) or b""
        self._partial = _unpack_meta(tree.get(_PARTIAL))
        self._partial_data = bytearray(tree.get(_PARTIAL_DATA) or b"")
        loss = tree.get(_LOSS)
        self._loss = None if loss is None else loss.decode()
        start = tree.get(_START)
        if start is not None:
            self._start_index, term = msgpack.unpackb(start)
            self._start_term = Term(term)

    def _load_entries(self) -> bool:
        """Load the log entries up to the first missing index; return True if none is missing."""
        # A repair without a manifest can bring compacted entries back.
        for key, value in self._tree.scan(_entry_key(self._start_index + 1), _LOG_END):
            index = int.from_bytes(key[len(_LOG) :], "big")
            term, kind, data = msgpack.unpackb(value)
            if index != self._start_index + len(self._entries) + 1:
                return False
            self._entries.append(Entry(index, term, kind, data))
        return True

    # --- reading -------------------------------------------------------------------------------

    def state(self) -> StorageState:
        """Return the persistent Raft state; see ``LogReader``."""
        return StorageState(
            self._id,
            self._hard_state,
            self._snapshot,
            self._partial,
            len(self._partial_data),
            self._loss,
        )

    def first_index(self) -> int:
        """Return the index of the first log entry; see ``LogReader``."""
        return self._start_index + 1

    def last_index(self) -> int:
        """Return the index of the last log entry; see ``LogReader``."""
        return self._start_index + len(self._entries)

    def term(self, index: int) -> Term:
        """Return the term of the entry at an index; see ``LogReader``."""
        if index == self._start_index:
            return self._start_term
        if index < self._start_index:
            raise CompactedError(index, self.first_index())
        if index > self.last_index():
            raise UnavailableError(index, self.last_index())
        return self._entries[index - self._start_index - 1].term

    def term_before(self, term: int) -> int:
        """The term of the last entry before the given term; 0 if there is no such entry."""
        index = self.last_index()
        while index > self._start_index and self.term(index) >= term:
            index -= 1
        return self.term(index)

    def entries(self, start: int, stop: int, bytes_max: int) -> list[Entry]:
        """Read a range of log entries; see ``LogReader``."""
        if start <= self._start_index:
            raise CompactedError(start, self.first_index())
        if stop - 1 > self.last_index() or start >= stop:
            raise UnavailableError(max(start, stop - 1), self.last_index())
        low = start - self._start_index - 1
        return limit_bytes(self._entries[low : low + stop - start], bytes_max)

    def snapshot(self) -> SnapshotMeta:
        """Return the latest snapshot's metadata; see ``LogReader``."""
        return self._snapshot

    def read_snapshot(self, meta: SnapshotMeta, offset: int, bytes_max: int) -> bytes:
        """Read a chunk of a snapshot; see ``LogReader``."""
        if meta != self._snapshot:
            raise SnapshotGoneError(f"the snapshot at {meta.index} is no longer there")
        return self._snapshot_data[offset : offset + bytes_max]

    # --- writing -------------------------------------------------------------------------------

    def write(self, write: Write) -> None:
        """Apply one of Raft's writes atomically; see ``LogStorage``."""
        if write.snapshot is None:
            self._apply(write)
        else:
            with self._snapshot_lock:
                self._apply(write)

    def _apply(self, write: Write) -> None:
        batch = WriteBatch()
        if write.hard_state is not None:
            batch.put(_HARD_STATE, pack_value(write.hard_state))
        partial, received = self._partial, self._partial_data
        if write.pieces:
            partial, received = _append_chunks(partial, received, write.pieces)
            batch.put(_PARTIAL, _pack_meta(partial))
            batch.put(_PARTIAL_DATA, bytes(received))
        start, end = self._start_index, self.last_index()
        if write.snapshot is not None:
            try:
                data = _verify_snapshot(write.snapshot, partial, received)
            except SnapshotMismatchError:
                self._drop_partial()
                raise
            _put_snapshot(write.snapshot, data, batch)
            start = end = write.snapshot.index
        if write.entries:
            _put_entries(write.entries, start, end, batch)
        self._write(batch)
        # Update memory only after the tree took the write: Raft retries it if the disk was full.
        self._hard_state = write.hard_state or self._hard_state
        self._partial, self._partial_data = partial, received
        if write.snapshot is not None:
            self._reset_to(write.snapshot, data)
        if write.entries:
            del self._entries[write.entries[0].index - self._start_index - 1 :]
            self._entries += write.entries

    def _drop_partial(self) -> None:
        """Discard the received chunks of a corrupt snapshot, so that its transfer starts over."""
        batch = WriteBatch()
        batch.delete(_PARTIAL)
        batch.delete(_PARTIAL_DATA)
        self._write(batch)
        self._partial, self._partial_data = None, bytearray()

    def _reset_to(self, meta: SnapshotMeta, data: bytes) -> None:
        """Restart the log after a snapshot."""
        self._snapshot, self._snapshot_data = meta, data
        self._partial, self._partial_data = None, bytearray()
        self._entries = []
        self._start_index, self._start_term = meta.index, meta.term

    def save_snapshot(
        self, index: int, membership: Membership, chunks: Iterable[bytes]
    ) -> SnapshotMeta:
        """Store a snapshot of the state machine; see ``LogStorage``."""
        term = self.term(index)
        data = b"".join(chunks)
        meta = SnapshotMeta(index, term, membership, len(data), _checksum(data))
        batch = WriteBatch()
        batch.put(_SNAPSHOT, _pack_meta(meta))
        batch.put(_SNAPSHOT_DATA, data)
        with self._snapshot_lock:
            if index >= self._snapshot.index:  # else the leader's snapshot arrived meanwhile
                self._write(batch, sync=True)
                self._snapshot, self._snapshot_data = meta, data
        return meta

    def compact(self, index: int) -> None:
        """Discard log entries that a snapshot covers; see ``LogStorage``."""
        if index > self._snapshot.index:
            raise StorageError(f"no snapshot covers the log up to {index}")
        if index <= self._start_index:
            return
        term = self.term(index)
        batch = WriteBatch()
        batch.delete_range(_entry_key(self._start_index + 1), _entry_key(index + 1))
        batch.put(_START, msgpack.packb([index, term]))
        self._write(batch)
        del self._entries[: index - self._start_index]
        self._start_index, self._start_term = index, term

    def rewrite(self, others: Mapping[bytes, bytes]) -> None:
        """Rewrite the whole tree from memory, in one write, to replace corrupt data on disk.

        Args:
            others: The tree's other keys and values.

        Raises:
            StorageError: The rewrite failed; nothing has changed.
        """
        if not self._snapshot_lock.acquire(blocking=False):
            raise StorageError("a snapshot is being written: try again")
        try:
            self._rewrite(others)
        finally:
            self._snapshot_lock.release()

    def _rewrite(self, others: Mapping[bytes, bytes]) -> None:
        batch = WriteBatch()
        batch.delete_range(None, None)
        for key, value in others.items():
            batch.put(key, value)
        batch.put(_ID, self._id.to_bytes(8, "big"))
        batch.put(_HARD_STATE, msgpack.packb(list(self._hard_state)))
        if self._snapshot != EMPTY_SNAPSHOT:
            batch.put(_SNAPSHOT, _pack_meta(self._snapshot))
            batch.put(_SNAPSHOT_DATA, self._snapshot_data)
        if self._partial is not None:
            batch.put(_PARTIAL, _pack_meta(self._partial))
            batch.put(_PARTIAL_DATA, bytes(self._partial_data))
        if self._loss is not None:
            batch.put(_LOSS, self._loss.encode())
        batch.put(_START, msgpack.packb([self._start_index, self._start_term]))
        if self._entries:
            _put_entries(self._entries, self._start_index, self._start_index, batch)
        self._write(batch, sync=True)

    def _write(self, batch: WriteBatch, *, sync: bool = False) -> None:
        try:
            self._tree.write(batch, sync=sync)
        except (DiskFullError, WriteStallError) as exc:  # nothing was written
            raise StorageFullError(str(exc)) from exc
        except TreeError as exc:
            raise StorageError(f"the metadata log cannot be written: {exc}") from exc

    def sync(self) -> None:
        """Make all earlier writes durable; see ``LogStorage``."""
        try:
            self._tree.sync()
        except TreeError as exc:
            raise StorageError(f"the metadata log cannot be synced: {exc}") from exc

    def sync_soon(self, done: Callable[[StorageError | None], None]) -> None:
        """Sync in the background, then call ``done``; see ``SelfSyncing``."""
        began_s = self.clock()

        def synced(error: TreeError | None) -> None:
            self.on_sync(self.clock() - began_s)
            done(None if error is None else StorageError(f"the metadata log: {error}"))

        try:
            self._tree.on_durable(self._tree.last_sequence, synced)
        except TreeError as exc:
            synced(exc)

    def condemn(self, reason: str) -> None:
        """Mark this storage as unusable, and try to persist the reason; see ``LogStorage``."""
        self._loss = reason
        with contextlib.suppress(TreeError):  # it may be the tree that has failed
            self._tree.put(_LOSS, reason.encode(), sync=True)

    def close(self) -> None:
        """Implement ``LogStorage.close``; the caller must close the underlying tree."""


def reset_to_snapshot(batch: WriteBatch, index: int, membership: Membership, data: bytes) -> None:
    """Add writes to ``batch`` that replace the Raft log with a committed first-term snapshot."""
    batch.delete(_LOSS)
    _put_snapshot(SnapshotMeta(index, Term(1), membership, len(data), _checksum(data)), data, batch)
    batch.put(_HARD_STATE, pack_value(HardState()._replace(term=Term(1), commit=index)))


def _append_chunks(
    partial: SnapshotMeta | None, received: bytearray, pieces: Iterable[SnapshotPiece]
) -> tuple[SnapshotMeta, bytearray]:
    """Return a partly received snapshot with more chunks appended, leaving the inputs unchanged."""
    received = bytearray(received)
    for piece in pieces:
        if piece.offset == 0:
            partial = piece.meta
            received.clear()
        if partial != piece.meta or len(received) != piece.offset:
            raise SnapshotMismatchError(
                piece.meta.index, f"unexpected snapshot chunk at offset {piece.offset}"
            )
        received += piece.data
    assert partial is not None
    return partial, received


def _verify_snapshot(
    meta: SnapshotMeta, partial: SnapshotMeta | None, received: bytearray
) -> bytes:
    """Return a received snapshot's bytes, after verifying their size and checksum."""
    data = bytes(received) if partial == meta else b""
    if len(data) != meta.size_bytes or (data and _checksum(data) != meta.checksum):
        raise SnapshotMismatchError(meta.index, "size or checksum is wrong")
    return data


def _put_snapshot(meta: SnapshotMeta, data: bytes, batch: WriteBatch) -> None:
    batch.put(_SNAPSHOT, _pack_meta(meta))
    batch.put(_SNAPSHOT_DATA, data)
    batch.delete(_PARTIAL)
    batch.delete(_PARTIAL_DATA)
    batch.delete_range(_LOG, _LOG_END)
    batch.put(_START, msgpack.packb([meta.index, meta.term]))


def _put_entries(entries: list[Entry], start: int, end: int, batch: WriteBatch) -> None:
    """Add entries to a log that holds the indexes after ``start``, up to and including ``end``."""
    first = entries[0].index
    if first <= start:
        raise CompactedError(first, start + 1)
    if first > end + 1:
        raise UnavailableError(first, end)
    if first <= end:
        batch.delete_range(_entry_key(first), _LOG_END)
    for entry in entries:
        row = [entry.term, int(entry.kind), entry.data]
        batch.put(_entry_key(entry.index), pack_value(row))


def _hard_state(row: Any) -> HardState:
    term, vote, commit = row
    return HardState(Term(term), NodeId(vote), commit)


def _checksum(data: bytes) -> int:
    return xxh3_64_intdigest(data) & NUMBER_MAX
