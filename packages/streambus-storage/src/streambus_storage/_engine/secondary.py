"""A secondary instance: read-only access to a tree while another process writes to it.

Rules:

- All files of a version are opened before any of them is read: a file that the writer removes
  meanwhile can still be read. If a file is gone already, the manifest has changed, and is read
  again. Beyond the limit of open files, a mapping replaces the descriptor (`_env.mapped_file`).
- A failure counts as corruption only if the writer has changed nothing since the last attempt.
- `Secondary.catch_up` reads the WAL records appended since its last call into its own memtables,
  and opens the new tables. Each record becomes visible atomically, in the log's order.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from streambus_storage._engine.reserve import DiskReserve
from streambus_storage._engine.store import Store
from streambus_storage._env.filenames import classify_files
from streambus_storage._env.os_errors import translate
from streambus_storage._env.scheduler import ThreadScheduler
from streambus_storage._manifest.manifest import ManifestReader
from streambus_storage._read.skip_index import WriteJournal
from streambus_storage._read.tables import Tables
from streambus_storage._read.view import TreeState
from streambus_storage._wal.format import WAL_HEADER_BYTES, WalRecord, check_wal_header
from streambus_storage._wal.log_files import LogFiles
from streambus_storage._wal.reader import (
    RecoveryReport,
    ReplayResult,
    apply_record,
    replay,
    scan_segment,
)
from streambus_storage.errors import (
    ClosedError,
    CorruptionError,
    NotATreeError,
    StorageIOError,
    WaitTimeoutError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._manifest.format import ManifestState, Segment
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._options import Options

Result = TypeVar("Result")

ATTEMPT_SECONDS_MAX = 10.0
"""How long a read-only tree retries loading files that the writer keeps changing."""

PAUSE_SECONDS = 0.001

FAILURES_MAX = 3
"""Number of failed reads, with no concurrent write, after which a read-only tree gives up."""


class Fingerprint(NamedTuple):
    """A fingerprint of the writer's files; it is unchanged if nothing was written.

    Attributes:
        manifest: The manifest's number and the end offset of its edits.
        log: The lengths of the live segments, newest first.
    """

    manifest: tuple[int, int]
    log: list[int]


@dataclass(slots=True)
class WalTail:
    """How far a WAL segment was read.

    Attributes:
        seed: The seed of its records' checksums, which distinguishes segments with the same number.
        memtable: The writes replayed from the segment so far.
        place: Where the next record begins, and its sequence number; None before the first read.
            Both change atomically, so an interrupted reader can resume.
    """

    seed: int
    memtable: MemTable
    place: tuple[int, int] | None


class Secondary:
    """A read-only instance that tails the writer's files. The rotation lock guards catching up.

    Attributes:
        store: The state that readers see.
        report: The report of the log's recovery.
    """

    def __init__(self, directory: str, options: Options) -> None:
        """Open a tree for reading.

        Raises:
            NotATreeError: The directory contains no tree.
            CorruptionError: A file is corrupt or missing.
            FormatVersionError: A file has a newer format version.
            StorageIOError: A file operation failed.
            WaitTimeoutError: Concurrent writes invalidated every attempt for ten seconds.
        """
        fs = options.file_system
        with translate(directory, "list"):
            if not fs.exists(directory):
                raise NotATreeError(directory, "there is no such directory")
            if not classify_files(fs.list_directory(directory)).has_current:
                raise NotATreeError(directory, "there is no CURRENT file")
        self._file_system = fs
        self._directory = directory
        self._options = options
        self._manifest = ManifestReader(fs, directory)
        self._tails: dict[int, WalTail] = {}
        self.report = RecoveryReport()
        self.store = self._retry(self._load)

    def _retry(self, attempt: Callable[[], Result]) -> Result:
        """Retry ``attempt`` until it completes without interference from the writer.

        Raises:
            WaitTimeoutError: No attempt succeeded within ten seconds.
            CorruptionError, StorageIOError: Attempts failed repeatedly with no concurrent write.
        """
        scheduler = self._options.scheduler or ThreadScheduler()
        deadline = scheduler.now() + ATTEMPT_SECONDS_MAX
        before: Fingerprint | None = None
        failures = 0
        while True:
            try:
                return attempt()
            except (CorruptionError, StorageIOError) as exc:
                fingerprint = self._fingerprint()
                same = fingerprint == before
                if fingerprint and before and not exc.path.endswith(".wal"):
                    same = fingerprint.manifest == before.manifest
                failures = failures + 1 if same else 1
                if failures >= FAILURES_MAX:
                    raise
                if scheduler.now() > deadline:
                    raise WaitTimeoutError(
                        f"{self._directory}: the writer modified the tree during every read attempt"
                    ) from exc
                before = fingerprint
            scheduler.pause(PAUSE_SECONDS)

    def _fingerprint(self) -> Fingerprint | None:
        """Fingerprint the writer's files; return None if the manifest is unreadable."""
        try:
            segments = _segments(self._manifest.read())
        except CorruptionError, StorageIOError:
            return None
        with LogFiles(self._file_system, self._directory) as files:
            try:
                return Fingerprint(self._manifest.place, files.pin(segments))
            except StorageIOError:  # a segment is missing; compare the manifest only
                return Fingerprint(self._manifest.place, [])

    def _load(self) -> Store:
        """Load a consistent initial state."""
        directory, options, fs = self._directory, self._options, self._file_system
        state = self._manifest.read()
        segments = _segments(state)
        with LogFiles(fs, directory) as files:
            files.pin(segments)
            empty_replay = ReplayResult([], {}, [], state.version.sequence)
            reserve = DiskReserve(fs, directory, 0, held=False)
            store = Store(directory, options, state, empty_replay, None, None, reserve)
            tables = store.current_state().tables
            for number in tables.by_number:
                tables.by_number.keep(number).hold()
            self.report = RecoveryReport()
            replayed = replay(files, segments, state.version.sequence, self.report)
            self._tails = {}
            read = {memtable.segment: memtable for memtable in replayed.memtables}
            for segment in segments:
                if segment.number not in replayed.ends:
                    break
                tail = self._tails[segment.number] = _new_tail(files, segment, store)
                if segment.number in read:
                    tail.memtable = read[segment.number]
                    tail.memtable.deferred_free = store.deferred_free
                    tail.memtable.snapshots = store.snapshots
                    next_sequence = tail.memtable.last_sequence + 1
                    tail.place = replayed.ends[segment.number], next_sequence
        self._publish(store, tables, replayed.last_sequence)
        store.commit.durable = replayed.last_sequence
        return store

    def catch_up(self) -> None:
        """Make the writer's newer writes visible.

        Raises:
            ClosedError: The tree was closed, or was replaced by another tree.
            StorageError: As for the opening; readers still see the previous state.
        """
        store = self.store
        with store.rotate_lock:
            store.check_open()
            self._retry(self._advance)
        store.deferred_free.free_all()

    def _advance(self) -> None:
        """Open new tables and replay new WAL records."""
        store, fs = self.store, self._file_system
        state = self._manifest.read()
        segments = _segments(state)
        before = store.current_state().tables
        with LogFiles(fs, self._directory) as files:
            files.pin(segments)
            tails: dict[int, WalTail] = {}
            for segment in segments:
                fresh = _new_tail(files, segment, store)
                tails[segment.number] = self._tails.get(segment.number, fresh)
                if tails[segment.number].seed != fresh.seed:
                    raise ClosedError(f"{self._directory}: the tree was replaced by another tree")
            tables = _open_new_tables(state, before, store)
            self._tails = tails
            self._publish(store, tables, state.version.sequence)
            for segment in segments:
                self._replay_tail(files, segment, tails[segment.number])

    def _publish(self, store: Store, tables: Tables, sequence: int) -> None:
        """Make the replayed memtables and the given tables visible to readers."""
        memtables = [tail.memtable for _, tail in sorted(self._tails.items(), reverse=True)]
        with store.write_lock:
            active = memtables[0] if memtables else store.current_state().active
            if sequence > store.last_sequence:  # the tables hold writes that were never replayed
                store.journal = WriteJournal()
            elif active is not store.current_state().active:
                store.journal = store.journal.trimmed()
            store.state = TreeState(active, tuple(memtables[1:]), tables)
            store.last_sequence = max(store.last_sequence, sequence)

    def _replay_tail(self, files: LogFiles, segment: Segment, tail: WalTail) -> None:
        """Replay a segment's new records, stopping at the first incomplete record.

        A record after a gap does not have the next sequence number, and is left for later.
        """
        store = self.store
        begin, next_sequence = tail.place or (WAL_HEADER_BYTES, store.last_sequence + 1)
        shift = begin - WAL_HEADER_BYTES
        data = bytes(WAL_HEADER_BYTES) + files.read(segment, begin)
        for item in scan_segment(data, tail.seed, next_sequence):
            if not isinstance(item, WalRecord) or item.is_sync_marker:
                continue
            with store.write_lock:
                store.journal.record(item.keys)
                apply_record(tail.memtable, item, store.newest_snapshot)
                last, position = item.last_sequence, (item.end + shift, item.last_sequence + 1)
                store.last_sequence = last
                tail.place = position


def _new_tail(files: LogFiles, segment: Segment, store: Store) -> WalTail:
    """Return a `WalTail` for replaying a WAL segment from its start."""
    header = files.read(segment, 0, WAL_HEADER_BYTES)
    seed = check_wal_header(header, segment.number, files.path(segment))
    return WalTail(seed, store.new_memtable(segment.number, 0), None)


def _open_new_tables(state: ManifestState, before: Tables, store: Store) -> Tables:
    """Open and return the tables of a newer version.

    Raises:
        ClosedError: ``state`` is not a newer version of the same tree.
    """
    known = before.by_number.metas
    if state.version.sequence < before.version.sequence or any(
        known.get(table.number, table) != table for _, table in state.version.tables()
    ):
        raise ClosedError(f"{store.directory}: the tree was replaced by another tree")
    tables = Tables(state.version, before.by_number.cache)
    for number in tables.by_number:
        table = tables.by_number.keep(number)
        if number not in known:
            table.hold()
    return tables


def _segments(state: ManifestState) -> list[Segment]:
    return [state.segments[number] for number in sorted(state.segments)]
