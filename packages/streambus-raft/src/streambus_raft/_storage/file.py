"""A durable log in a directory of its own.

:meth:`FileLogStorage.write` only encodes and queues, so a slow disk does not block the event
loop. :meth:`FileLogStorage.sync` does the queued work with one ``fdatasync`` (group commit); it
may run in another thread. Writes can be read at once. ``docs/formats/raft-log.md`` has the
format.

A failed write or sync cannot be retried. The kernel may have dropped the unwritten pages, so all
bytes since the last good sync are uncertain. Later writes are refused.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Final

from streambus_raft._arguments import check_setting, check_text
from streambus_raft._interpreter import reentrant_lock
from streambus_raft._model.codec import TEXT_CHARACTERS_MAX
from streambus_raft._model.entry import ENTRY_OVERHEAD_BYTES, entries_bytes, limit_bytes
from streambus_raft._model.storage import EMPTY_SNAPSHOT, SnapshotMeta, StorageState, Write
from streambus_raft._storage.filesystem import RealFileSystem
from streambus_raft._storage.log_creation import create_log, read_identity
from streambus_raft._storage.log_index import LogIndex, RecordLocation
from streambus_raft._storage.log_records import (
    CheckpointRecord,
    EntriesRecord,
    RecordError,
    decode_log_record,
    encode_compact,
    encode_entries,
    encode_hard_state,
    encode_reset,
)
from streambus_raft._storage.log_recovery import TornTail, recover_log, segment_name
from streambus_raft._storage.log_writer import DropStep, InstallStep, LogWriter
from streambus_raft._storage.segment import SEGMENT_BYTES_LIMIT, decode_record, framed_bytes
from streambus_raft._storage.snapshot_files import SnapshotFiles
from streambus_raft.errors import (
    ForeignStorageError,
    LogDamagedError,
    ReentrantCallError,
    StorageError,
    StorageFailedError,
    StorageLockedError,
)

if TYPE_CHECKING:
    import threading
    from collections.abc import Iterable

    from streambus_raft._model.entry import Entry
    from streambus_raft._model.membership import Membership
    from streambus_raft._storage.filesystem import DirectoryLock, FileSystem
    from streambus_raft._types import Index, Term

SEGMENT_BYTES_MIN: Final = 4096
SEGMENT_BYTES_DEFAULT: Final = 64 << 20
CACHE_BYTES_DEFAULT: Final = 64 << 20
QUARANTINE_FILE: Final = "condemned"
RECORD_ENTRIES_BYTES: Final = 1 << 20
"""Target size of a segment record of entries. Reading an uncached entry reads its whole record."""


def _check_not_held(*locks: threading.RLock) -> None:
    """Raise if this thread holds one of the locks, because a signal handler has interrupted it."""
    for lock in locks:
        if lock._is_owned():  # type: ignore[attr-defined]  # as `threading.Condition` tests it
            raise ReentrantCallError


class FileLogStorage:
    """A ``LogStorage`` that keeps the log and snapshots as files in one directory.

    Opening reads the whole log, and blocks. Open it before the event loop starts, or in a
    thread. ``write`` and the reading methods must all be called from one thread. Other threads may
    call ``sync`` and ``save_snapshot``.

    The log belongs to the process that opened it. In a forked child, writing raises
    ``StorageError``, and ``close`` writes nothing.

    Args:
        directory: A directory for this log alone; created if it does not exist.
        node_id: The node that owns the log. No other node can open it.
        cluster: The cluster of the node. No other cluster can open it.
        create: Whether to create a log if there is none. Pass False for a node that was a member
            before, so that an emptied disk is noticed at once.
        segment_bytes: Size at which a new segment begins, from 4 KiB to 4 GiB.
        cache_bytes: Bytes of the newest entries to keep in memory. Older ones are read from
            their segments when a slow follower needs them.
        files: The file system; the operating system's by default.

    Attributes:
        torn: The torn tail that recovery truncated, or None.

    Raises:
        StorageLockedError: another process, or another object, has the directory open.
        StorageMissingError: there is no log and ``create`` is False.
        ForeignStorageError: the log belongs to another node or cluster.
        LogDamagedError: durable data is corrupt. Opening has changed nothing.
        StorageFailedError: the disk failed.
        ConfigError: an argument is out of range.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        node_id: int,
        cluster: str = "raft",
        create: bool = True,
        segment_bytes: int = SEGMENT_BYTES_DEFAULT,
        cache_bytes: int = CACHE_BYTES_DEFAULT,
        files: FileSystem | None = None,
    ) -> None:
        check_setting("node_id", node_id, 1)
        check_setting("segment_bytes", segment_bytes, SEGMENT_BYTES_MIN, SEGMENT_BYTES_LIMIT)
        check_setting("cache_bytes", cache_bytes, 0)
        check_text("cluster", cluster, TEXT_CHARACTERS_MAX)
        self.directory = os.path.abspath(os.fspath(directory))
        self.torn: TornTail | None = None
        self._files: FileSystem = files or RealFileSystem()
        self._cache_bytes = cache_bytes
        self._flush_lock = reentrant_lock()
        self._index_lock = reentrant_lock()
        self._snapshot_lock = reentrant_lock()
        self._failure: StorageError | None = None
        self._data_loss: str | None = None
        self._closed = False
        self._pid = os.getpid()
        self._lock: DirectoryLock | None = None
        self._pending_snapshot: SnapshotMeta | None = None
        self._snapshots = SnapshotFiles(self._files, self.directory)
        self._writer = LogWriter(
            self._files,
            self.directory,
            segment_bytes,
            self._snapshots,
            self._snapshot_lock,
            self._checkpoint,
        )
        try:
            self._files.make_directory(self.directory)
            self._lock = self._files.lock(self._path("lock"))
            self._open(node_id, cluster, create)
        except BlockingIOError:
            raise StorageLockedError(self.directory) from None
        except OSError as exc:
            self._release()
            raise StorageFailedError(self.directory, exc) from exc
        except BaseException:
            self._release()
            raise

    # --- opening ---

    def _open(self, node_id: int, cluster: str, create: bool) -> None:
        identity = read_identity(self._files, self.directory)
        if identity is None:
            identity = create_log(self._files, self.directory, node_id, cluster, create=create)
        if (identity.node_id, identity.cluster) != (node_id, cluster):
            raise ForeignStorageError(
                self.directory, identity.node_id, identity.cluster, node_id, cluster
            )
        self._identity = identity
        recovered = recover_log(self._files, self.directory)
        self.torn = recovered.torn
        self._snapshots.recover()
        self._hard_state = recovered.hard_state
        self._index = recovered.log
        if not recovered.segments:
            self._data_loss = f"{self.directory} has its identity file, but the log itself is gone"
            return
        self._writer.open(recovered.segments[-1], recovered.position)
        for number in recovered.leftovers:
            self._files.unlink(self._path(segment_name(number)))
        self._reconcile()
        if QUARANTINE_FILE in self._files.list_directory(self.directory):
            reason = self._files.read(self._path(QUARANTINE_FILE)).decode(errors="replace")
            self._data_loss = f"condemned: {reason}"

    def _reconcile(self) -> None:
        """Finish the installation of a snapshot that a crash interrupted."""
        snapshot, index = self.snapshot(), self._index
        if index.start_index > snapshot.index:
            problem = (
                f"the log begins after {index.start_index}, its snapshot is at {snapshot.index}"
            )
            raise LogDamagedError(self.directory, 0, problem)
        if snapshot.index > index.last_index or (index.term(snapshot.index) != snapshot.term):
            self._writer.append(encode_reset(snapshot.index, snapshot.term))
            self._index = LogIndex(snapshot.index, snapshot.term)
            self._writer.flush()

    def _checkpoint(self) -> CheckpointRecord:
        index = self._index
        return CheckpointRecord(
            self._hard_state,
            index.start_index,
            index.start_term,
            index.last_index,
            index.last_term,
        )

    @property
    def sync_count(self) -> int:
        """How many syncs of the log succeeded."""
        return self._writer.sync_count

    @property
    def written_bytes(self) -> int:
        """How many bytes were written to segments."""
        return self._writer.written_bytes

    # --- what the core reads ---

    def state(self) -> StorageState:
        """See ``LogReader``."""
        partial = self._snapshots.partial
        return StorageState(
            storage_id=self._identity.storage_id,
            hard_state=self._hard_state,
            snapshot=self.snapshot(),
            partial=partial.meta if partial else None,
            partial_bytes=partial.size_bytes if partial else 0,
            loss=self._data_loss,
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
        """See ``LogReader``. Entries older than the cache are read from their segments."""
        found = self._index.lookup(start, stop, bytes_max)
        if isinstance(found, list):
            return found
        result: list[Entry] = []
        remaining_bytes = bytes_max
        while True:
            if isinstance(found, RecordLocation):
                until = min(stop, self._index.valid_until(found) + 1)
                read = self._read_record(found)
                part = read[start - read[0].index : until - read[0].index]
            else:
                part = found
            fitting = limit_bytes(part, remaining_bytes)
            size = entries_bytes(fitting)
            if result and size > remaining_bytes:
                return result
            result += fitting
            start += len(fitting)
            remaining_bytes -= size
            if start >= stop or len(fitting) < len(part) or remaining_bytes < ENTRY_OVERHEAD_BYTES:
                return result
            found = self._index.lookup(start, stop, remaining_bytes)

    def _read_record(self, location: RecordLocation) -> list[Entry]:
        path = self._path(segment_name(location.segment))
        try:
            data = self._files.read(path, location.position, location.framed_bytes)
        except OSError as exc:
            raise StorageFailedError(path, exc) from exc
        body = decode_record(data, location.segment, location.position)
        try:
            record = decode_log_record(body or b"")
        except RecordError as exc:
            raise LogDamagedError(path, location.position, str(exc)) from exc
        if not isinstance(record, EntriesRecord):
            raise LogDamagedError(path, location.position, "expected a record of log entries")
        return record.entries

    def snapshot(self) -> SnapshotMeta:
        """See ``LogReader``."""
        newest = self._snapshots.newest or EMPTY_SNAPSHOT
        pending = self._pending_snapshot
        return newest if pending is None or pending.index < newest.index else pending

    def read_snapshot(self, meta: SnapshotMeta, offset: int, bytes_max: int) -> bytes:
        """See ``LogReader``. The snapshot's block checksums are verified."""
        try:
            return self._snapshots.read(meta, offset, bytes_max)
        except OSError as exc:
            raise StorageFailedError(self.directory, exc) from exc

    # --- what the driver calls ---

    def write(self, write: Write) -> None:
        """See ``LogStorage``. It only queues; :meth:`sync` writes to the disk."""
        self._check_usable()
        _check_not_held(self._index_lock)
        with self._index_lock:
            if write.hard_state is not None:
                self._writer.append(encode_hard_state(write.hard_state))
                self._hard_state = write.hard_state
            self._writer.queue(*write.pieces)
            if write.snapshot is not None:
                meta = write.snapshot
                self._writer.queue(InstallStep(meta))
                self._pending_snapshot = meta
                self._writer.append(encode_reset(meta.index, meta.term))
                self._index = LogIndex(meta.index, meta.term)
            if write.entries:
                self._append(write.entries)

    def _append(self, entries: list[Entry]) -> None:
        while entries:
            part = limit_bytes(entries, RECORD_ENTRIES_BYTES)
            body = encode_entries(part)
            number, position = self._writer.append(body)
            location = RecordLocation(part[0].index, number, position, framed_bytes(len(body)))
            self._index.append(part, location)
            if len(part) == len(entries):
                break
            entries = entries[len(part) :]
        self._index.evict(self._cache_bytes, self._writer.synced)

    def sync(self) -> None:
        """See ``LogStorage``. Blocks on disk I/O.

        Raises:
            StorageFailedError: this sync or an earlier one failed. The storage accepts no more
                writes.
        """
        self._check_process()  # a parent's thread may have held the lock at the fork
        _check_not_held(self._flush_lock, self._snapshot_lock)
        with self._flush_lock:
            self._check_usable()
            try:
                self._writer.flush()
            except OSError as exc:
                self._failure = StorageFailedError(self.directory, exc)
                raise self._failure from exc
            except StorageError as exc:
                self._failure = exc
                raise

    def save_snapshot(
        self, index: Index, membership: Membership, chunks: Iterable[bytes]
    ) -> SnapshotMeta:
        """See ``LogStorage``. Blocks on disk I/O; call it in another thread.

        After failure: the log continues without the snapshot.
        """
        self._check_usable()
        _check_not_held(self._index_lock, self._snapshot_lock)
        with self._index_lock:
            term = self._index.term(index)
        try:
            with self._snapshot_lock:
                self._check_usable()  # it may have been closed meanwhile
                meta = self._snapshots.save(index, term, membership, chunks)
                self._snapshots.remove_older(meta.index)
        except OSError as exc:
            raise StorageFailedError(self.directory, exc) from exc
        return meta

    def compact(self, index: Index) -> None:
        """See ``LogStorage``. The next sync removes whole segments."""
        self._check_usable()
        if index > self.snapshot().index:
            raise StorageError(f"no snapshot covers the log up to {index}")
        if index <= self._index.start_index:
            return
        _check_not_held(self._index_lock)
        with self._index_lock:
            self._writer.append(encode_compact(index, self._index.term(index)))
            self._index.compact(index)
            first_needed = self._index.first_segment
        self._writer.queue(DropStep(self._writer.number if first_needed is None else first_needed))

    def condemn(self, reason: str) -> None:
        """See ``LogStorage``. A marker file next to the log records the reason.

        After a failed sync the page cache may hold bytes that are not on disk, which a new process
        must not trust. That process sees the marker even if the marker could not be synced.
        """
        if self._pid != os.getpid():
            return
        if self._data_loss is None:
            self._data_loss = reason
        with contextlib.suppress(Exception):  # best effort: it never raises
            file = self._files.open_append(self._path(QUARANTINE_FILE))
            try:
                file.write(reason.encode())
                file.sync()
                self._files.sync_directory(self.directory)
            finally:
                file.close()

    def close(self) -> None:
        """Make queued writes durable if possible, and release all resources.

        It waits for a snapshot that another thread is writing. The next owner of the directory
        would otherwise remove the unfinished file.

        Raises:
            ReentrantCallError: a signal handler or a finalizer has interrupted another call.
        """
        if self._closed:
            return
        if self._pid != os.getpid():
            self._closed = True
            self._release()
            return
        _check_not_held(self._flush_lock, self._index_lock, self._snapshot_lock)
        try:
            with self._flush_lock:
                is_open = self._lock is not None  # a signal handler may have closed it meanwhile
                if is_open and self._failure is None and self._data_loss is None:
                    # This record tells recovery that all earlier bytes were durable.
                    self._writer.flush()
                    self._writer.append(encode_hard_state(self._hard_state))
                    self._writer.flush()
        except OSError as exc:
            raise StorageFailedError(self.directory, exc) from exc
        finally:
            with self._snapshot_lock:
                self._closed = True
            self._release()

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise StorageError("the storage was opened before the fork: only the parent writes it")

    def _check_usable(self) -> None:
        self._check_process()
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise StorageError("the storage is closed")
        if self._data_loss is not None:
            raise StorageError(self._data_loss)

    def _release(self) -> None:
        self._snapshots.close()
        self._writer.close()
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _path(self, name: str) -> str:
        return f"{self.directory}/{name}"
