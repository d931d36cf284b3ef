"""A log in memory, for tests and for clusters that may forget everything when they stop."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from streambus_raft._arguments import check_setting
from streambus_raft._interpreter import reentrant_lock
from streambus_raft._model.hard_state import HardState
from streambus_raft._model.storage import EMPTY_SNAPSHOT, SnapshotMeta, StorageState, Write
from streambus_raft._storage.log_index import LogIndex, RecordLocation
from streambus_raft._types import NUMBER_MAX, Index, Term
from streambus_raft.errors import SnapshotGoneError, SnapshotMismatchError, StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_raft._model.entry import Entry
    from streambus_raft._model.membership import Membership


class MemoryLogStorage:
    """A ``LogStorage`` that lasts as long as the object.

    A node whose process exits loses the entries that it acknowledged: remove it from the cluster,
    and add it again. To restart a server within one process, pass the same object to the next
    server.

    Args:
        storage_id: The identity of this storage, from 1. Give each new storage a different number.

    Raises:
        ConfigError: ``storage_id`` is out of range.
    """

    def __init__(self, storage_id: int) -> None:
        check_setting("storage_id", storage_id, 1)
        self._storage_id = storage_id
        self._hard_state = HardState()
        self._index = LogIndex(0, Term(0))
        self._snapshot = (EMPTY_SNAPSHOT, b"")
        self._snapshot_lock = reentrant_lock()  # another thread or a signal handler may save one
        self._data_loss: str | None = None
        self._partial: SnapshotMeta | None = None
        self._partial_data = bytearray()

    def state(self) -> StorageState:
        """See ``LogReader``."""
        return StorageState(
            self._storage_id,
            self._hard_state,
            self._snapshot[0],
            self._partial,
            len(self._partial_data),
            self._data_loss,
        )

    def first_index(self) -> Index:
        """See ``LogReader``."""
        return self._index.start_index + 1

    def last_index(self) -> Index:
        """See ``LogReader``."""
        return self._index.last_index

    def term(self, index: Index) -> Term:
        """See ``LogReader``."""
        return self._index.term(index)

    def entries(self, start: Index, stop: Index, bytes_max: int) -> list[Entry]:
        """See ``LogReader``."""
        found = self._index.lookup(start, stop, bytes_max)
        assert not isinstance(found, RecordLocation)  # this index never evicts entries
        return found

    def snapshot(self) -> SnapshotMeta:
        """See ``LogReader``."""
        return self._snapshot[0]

    def read_snapshot(self, meta: SnapshotMeta, offset: int, bytes_max: int) -> bytes:
        """See ``LogReader``."""
        stored, data = self._snapshot
        if meta != stored:
            raise SnapshotGoneError(f"the snapshot at {meta.index} no longer exists")
        return data[offset : offset + bytes_max]

    def write(self, write: Write) -> None:
        """See ``LogStorage``."""
        if write.hard_state is not None:
            self._hard_state = write.hard_state
        for chunk in write.pieces:
            if chunk.offset == 0:
                self._partial = chunk.meta
                self._partial_data.clear()
            if self._partial != chunk.meta or len(self._partial_data) != chunk.offset:
                raise SnapshotMismatchError(
                    chunk.meta.index, f"the chunk at byte {chunk.offset} is out of sequence"
                )
            self._partial_data += chunk.data
        if write.snapshot is not None:
            self._install(write.snapshot)
        if write.entries:
            self._index.append(write.entries, None)

    def _install(self, meta: SnapshotMeta) -> None:
        data = bytes(self._partial_data) if self._partial == meta else b""
        if len(data) != meta.size_bytes or (data and _checksum(data) != meta.checksum):
            raise SnapshotMismatchError(meta.index, "size or checksum is wrong")
        with self._snapshot_lock:
            self._snapshot = (meta, data)
        self._partial = None
        self._partial_data = bytearray()
        self._index = LogIndex(meta.index, meta.term)

    def sync(self) -> None:
        """See ``LogStorage``; without effect."""

    def save_snapshot(
        self, index: Index, membership: Membership, chunks: Iterable[bytes]
    ) -> SnapshotMeta:
        """See ``LogStorage``."""
        term = self._index.term(index)
        data = b"".join(chunks)
        meta = SnapshotMeta(index, term, membership, len(data), _checksum(data))
        with self._snapshot_lock:
            if index >= self._snapshot[0].index:  # else a leader's snapshot arrived meanwhile
                self._snapshot = (meta, data)
        return meta

    def compact(self, index: Index) -> None:
        """See ``LogStorage``."""
        if index > self._snapshot[0].index:
            raise StorageError(f"no snapshot covers the log up to {index}")
        if index > self._index.start_index:
            self._index.compact(index)

    def condemn(self, reason: str) -> None:
        """See ``LogStorage``."""
        self._data_loss = reason

    def sync_soon(self, done: Callable[[StorageError | None], None]) -> None:
        """See ``SelfSyncing``."""
        done(None)

    def close(self) -> None:
        """See ``LogStorage``; the content stays, for the next server."""


def _checksum(data: bytes) -> int:
    return xxh3_64_intdigest(data) & NUMBER_MAX
