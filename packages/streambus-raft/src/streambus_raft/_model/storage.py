"""The log storage interface: the core only reads, and the code that drives the core writes.

The core calls only ``LogReader``. The driver passes each ``Write`` of a ``Ready`` to
``LogStorage.write``, in order. It calls ``RaftCore.persisted`` once ``sync`` has returned, or at
once if the write asks for no sync.

Every method may raise ``StorageError``. The driver then calls ``RaftCore.storage_failed`` and never
tries again: after a failed sync the disk's contents are unknown. The one exception is
``StorageFullError``, after which the same write may be made again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from streambus_raft._model.membership import Membership
from streambus_raft._types import Index, Term
from streambus_raft.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_raft._model.entry import Entry
    from streambus_raft._model.hard_state import HardState

READ_BYTES = 1 << 20


class SnapshotMeta(NamedTuple):
    """Snapshot metadata. Snapshots with equal metadata have equal bytes.

    Every log begins with an empty snapshot at index 0, which holds the initial configuration. That
    configuration is empty on a node that is waiting to join.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose
    """The last entry whose effects the snapshot holds."""
    term: Term
    """The term of the last entry that the snapshot includes."""
    membership: Membership
    """The active configuration at ``index``."""
    size_bytes: int
    checksum: int
    """xxh3-64 over the bytes, modulo 2**63."""


EMPTY_SNAPSHOT = SnapshotMeta(0, Term(0), Membership(), 0, 0)


class SnapshotPiece(NamedTuple):
    """A chunk of a snapshot that arrives from a leader."""

    meta: SnapshotMeta
    offset: int
    """Where the chunk begins, in bytes. 0 begins a new transfer, and drops chunks of another
    snapshot."""
    data: bytes


class StorageState(NamedTuple):
    """The state of a storage when it is opened."""

    storage_id: int
    """The identity of this storage, 1 to ``NUMBER_MAX``, drawn at random when it was created."""
    hard_state: HardState
    snapshot: SnapshotMeta
    """The newest complete snapshot; index 0 if there is none."""
    partial: SnapshotMeta | None = None
    """A snapshot that has arrived in part."""
    partial_bytes: int = 0
    """How many bytes of ``partial`` are durable."""
    loss: str | None = None
    """A description of the storage's known data loss; the node then stays in quarantine."""


class Write(NamedTuple):
    """The data to persist for one ``Ready``; the fields must be written in order.

    After a crash the storage holds a prefix of the sequence of writes. The write after that prefix
    may be stored in part, but only its leading fields.
    """

    sequence: int
    """The number of this write. Call ``RaftCore.persisted`` with it when all writes up to it are
    durable."""
    hard_state: HardState | None
    """Replaces the previous hard state."""
    pieces: tuple[SnapshotPiece, ...]
    """Received snapshot chunks to append to the partial snapshot."""
    snapshot: SnapshotMeta | None
    """The partial snapshot is complete. Check its size and checksum, make it the newest
    snapshot, drop the whole log, and begin a new log after it. The core asks for this only if
    the log does not hold the snapshot's last entry."""
    entries: list[Entry]
    """Entries to append, after truncating the log at the first new entry's index."""
    must_sync: bool
    """Whether the write needs a sync; a write that only updates the commit index does not."""


class LogReader(Protocol):
    """The core's read access to the log.

    These methods block the event loop, so keep the newest entries in memory.
    """

    def state(self) -> StorageState:
        """Return the durable state. The core calls it once, at its start."""
        ...

    def first_index(self) -> Index:
        """Return the index of the first entry after the compacted ones."""
        ...

    def last_index(self) -> Index:
        """Return the index of the last entry; ``first_index() - 1`` if the log is empty."""
        ...

    def term(self, index: Index) -> Term:
        """Return the term of an entry from ``first_index() - 1`` to ``last_index()``.

        Raises:
            CompactedError: ``index`` is below this range.
            UnavailableError: ``index`` is above this range.
        """
        ...

    def entries(self, start: Index, stop: Index, bytes_max: int) -> list[Entry]:
        """Return the entries from ``start`` to before ``stop``, in a new list.

        The list has as many entries as fit into ``bytes_max``, but at least one.

        Raises:
            CompactedError: ``start`` was compacted.
            UnavailableError: ``stop - 1`` is beyond the end of the log.
        """
        ...

    def snapshot(self) -> SnapshotMeta:
        """Return the newest complete snapshot. It covers all compacted entries."""
        ...

    def read_snapshot(self, meta: SnapshotMeta, offset: int, bytes_max: int) -> bytes:
        """Return a part of a snapshot's bytes.

        Raises:
            SnapshotGoneError: the snapshot was replaced.
        """
        ...


class LogStorage(LogReader, Protocol):
    """The full storage interface: ``LogReader`` plus the methods that modify the log."""

    def write(self, write: Write) -> None:
        """Accept the next write in sequence. It is durable after the next ``sync``.

        Raises:
            StorageFullError: there is no room now, and nothing was changed. This write must be
                retried before any other.
            StorageError: this write or an earlier one failed. The storage accepts no later one.
        """
        ...

    def sync(self) -> None:
        """Make all writes so far durable. It may run on a different thread from ``write``."""
        ...

    def save_snapshot(
        self, index: Index, membership: Membership, chunks: Iterable[bytes]
    ) -> SnapshotMeta:
        """Write a snapshot of this node's own state machine, durably, and return its metadata.

        It may run on a different thread from the other methods.

        Args:
            index: the index of the last applied entry, between ``snapshot().index`` and the commit
                index.
            membership: ``RaftCore.membership_at(index)``.
            chunks: the bytes, in chunks of any size.
        """
        ...

    def compact(self, index: Index) -> None:
        """Drop the entries up to ``index`` inclusive. A snapshot must cover them."""
        ...

    def condemn(self, reason: str) -> None:
        """Mark this storage as unusable; ``state().loss`` has the reason from then on.

        It never raises. If the storage itself has failed, the reason may not be persisted.
        """
        ...

    def close(self) -> None:
        """Release all resources. Writes without a sync may be lost."""
        ...


def bootstrap_snapshot(membership: Membership) -> SnapshotMeta:
    """Create the initial snapshot, which is identical on every node that bootstraps the cluster."""
    return EMPTY_SNAPSHOT._replace(membership=membership)


def snapshot_chunks(log: LogReader, meta: SnapshotMeta) -> Iterator[bytes]:
    """Read a whole snapshot in chunks; raises ``StorageError`` if it is truncated."""
    offset = 0
    while offset < meta.size_bytes:
        chunk = log.read_snapshot(meta, offset, READ_BYTES)
        if not chunk:
            raise StorageError(f"the snapshot at {meta.index} ends after {offset} bytes")
        yield chunk
        offset += len(chunk)
