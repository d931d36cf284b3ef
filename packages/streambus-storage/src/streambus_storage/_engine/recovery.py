"""Crash recovery: loads the manifest and replays the WAL to build a `Store`.

Steps when opening for writing:

1. Lock the directory. Read CURRENT and the manifest; replay the WAL (`_wal.reader`).
2. Sync every segment that holds writes and was not sealed, before serving its data. Otherwise a
   reader could act on data that a power loss later removes (KAFKA-10101).
3. Create a new segment; write a new manifest that seals the old segments at their valid ends
   and leaves out the empty and the torn ones. One sync of the directory makes both names durable.
   Switch to the new manifest.
4. Remove unreferenced files.

A crash at any step leaves the old manifest or the new one valid, and both describe the same
data. For read-only opening, see `_engine.secondary`.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

from streambus_storage._engine.reserve import DiskReserve, reserve_bytes_of
from streambus_storage._engine.store import Store
from streambus_storage._env.directories import make_durable_directory, sync_ancestors
from streambus_storage._env.filenames import (
    CURRENT,
    RESERVE,
    Listing,
    classify_files,
    manifest_path,
    segment_path,
    table_path,
)
from streambus_storage._env.locking import lock_directory
from streambus_storage._env.os_errors import translate
from streambus_storage._manifest.format import ManifestState, Segment
from streambus_storage._manifest.manifest import Manifest, load_manifest, read_file
from streambus_storage._tuples import NamedTuple
from streambus_storage._value_log import MISSING_SEGMENT
from streambus_storage._wal.format import WAL_HEADER_BYTES, WalRecord, decode_record, wal_seed
from streambus_storage._wal.log_files import LogFiles
from streambus_storage._wal.reader import RecoveryReport, ReplayResult, replay
from streambus_storage._wal.writer import SegmentWriter
from streambus_storage.errors import (
    CorruptionError,
    DiskFullError,
    NotATreeError,
    TreeExistsError,
)

if TYPE_CHECKING:
    from streambus_storage._engine.secondary import Secondary
    from streambus_storage._env.filesystem import FileLock, FileSystem
    from streambus_storage._options import Options


class OpenedStore(NamedTuple):
    """A tree that was opened.

    Attributes:
        store: Its state.
        report: The recovery's findings.
        lock: The directory lock, held until the tree is closed; None for a read-only tree.
        secondary: Follows another process's writes; None if the tree is open for writing.
    """

    store: Store
    report: RecoveryReport
    lock: FileLock | None
    secondary: Secondary | None


def open_store(
    path: str, options: Options, *, create: bool, error_if_exists: bool, read_only: bool
) -> OpenedStore:
    """Open the tree in a directory.

    Raises:
        TreeExistsError: A tree exists and ``error_if_exists`` is set.
        NotATreeError: No tree exists, and ``create`` is False or unrelated files are present.
        LockedError: The tree is open for writing already.
        CorruptionError: A file is corrupt or missing.
        FormatVersionError: A file has a newer format version.
        StorageIOError, DiskFullError: A file operation failed.
    """
    fs = options.file_system
    if read_only:
        from streambus_storage._engine.secondary import Secondary

        secondary = Secondary(path, options)
        return OpenedStore(secondary.store, secondary.report, None, secondary)
    is_new = not fs.exists(path)
    if is_new:
        if not create:
            raise NotATreeError(path, "there is no such directory")
        with translate(path, "create"):
            make_durable_directory(fs, path)
    with translate(path, "list"):
        names = fs.list_directory(path)
    if CURRENT not in names:
        _check_can_create(fs, path, classify_files(names), create=create)
        if not is_new:
            with translate(path, "sync"):
                sync_ancestors(fs, path)
    elif error_if_exists:
        raise TreeExistsError(path)
    has_reserve = RESERVE in names
    del names  # the manifest's tables reuse this memory
    lock = lock_directory(fs, path)
    try:
        reserve = DiskReserve(fs, path, reserve_bytes_of(options), held=has_reserve)
        try:
            return _open_locked(path, options, lock, reserve, create=create)
        except DiskFullError:
            if not reserve.release():
                raise
            return _open_locked(path, options, lock, reserve, create=create)
    except BaseException:
        lock.release()
        raise


def _check_can_create(fs: FileSystem, path: str, listing: Listing, *, create: bool) -> None:
    """Decide whether a directory without CURRENT may become a tree.

    Leftovers of an interrupted creation are allowed. Tables or WAL records without CURRENT indicate
    corruption, and unrelated files mean that the directory is used for something else.
    """
    if listing.foreign:
        reason = f"it holds other files, such as {listing.foreign[0]!r}"
        raise NotATreeError(path, reason, has_other_files=True)
    if listing.tables:
        raise CorruptionError(
            path, 0, "the directory has tables, but no CURRENT file to name the manifest"
        )
    for number in listing.segments:
        if _has_records(fs, path, number):
            raise CorruptionError(
                path, 0, "the directory has log records, but no CURRENT file to name the manifest"
            )
    if not create:
        raise NotATreeError(path, "there is no CURRENT file")


def _has_records(fs: FileSystem, path: str, number: int) -> bool:
    data = read_file(fs, segment_path(path, number))
    if len(data) < WAL_HEADER_BYTES:
        return False
    return isinstance(decode_record(data, WAL_HEADER_BYTES, wal_seed(data)), WalRecord)


def _replay(
    fs: FileSystem, path: str, state: ManifestState, report: RecoveryReport
) -> ReplayResult:
    segments = [state.segments[number] for number in sorted(state.segments)]
    return replay(LogFiles(fs, path), segments, state.version.sequence, report)


def _open_locked(
    path: str, options: Options, lock: FileLock, reserve: DiskReserve, *, create: bool
) -> OpenedStore:
    fs = options.file_system
    with translate(path, "list"):
        listing = classify_files(fs.list_directory(path))
    if not listing.has_current:
        _check_can_create(fs, path, listing, create=create)
        state, number = ManifestState(), 0
    else:
        state, number = load_manifest(fs, path)
    state.next_segment = max(state.next_segment, 1)
    _check_unknown_segments(fs, path, listing, state)
    report = RecoveryReport()
    replayed = _replay(fs, path, state, report)
    missing = sorted(state.version.by_number().keys() - listing.tables)
    if missing:
        raise CorruptionError(table_path(path, missing[0]), 0, "a table is missing")
    value_logs = state.version.value_log_segments()
    if not value_logs <= set(listing.segments):
        lost = segment_path(path, min(value_logs - set(listing.segments)))
        raise CorruptionError(lost, 0, MISSING_SEGMENT)
    with translate(path, "recover"):
        state.segments = {m.segment: state.segments[m.segment] for m in replayed.memtables}
        for segment in state.segments.values():
            if segment.sealed is None:
                _sync_segment(fs, path, segment.number)
                segment.sealed = replayed.ends[segment.number]
        state.next_segment = max([state.next_segment - 1, *listing.segments]) + 1
        state.next_table = max([state.next_table - 1, *listing.tables]) + 1
        active = SegmentWriter.create(options, path, state.next_segment)
        state.next_segment += 1
        state.segments[active.number] = Segment(active.number)
        try:
            manifest = Manifest(
                fs,
                path,
                max([number, *listing.manifests]) + 1,
                state,
                values_in_log=options.raw_values_in_log,
            )
        except BaseException:
            active.file.close()
            raise
    remove_orphans(fs, path, listing, state, manifest.number, report)
    if not reserve.bytes:
        reserve.release()
    store = Store(path, options, state, replayed, manifest, active, reserve)
    return OpenedStore(store, report, lock, None)


def _check_unknown_segments(
    fs: FileSystem, path: str, listing: Listing, state: ManifestState
) -> None:
    """Check that WAL segments not listed in the manifest are empty.

    Records in such a segment indicate that the manifest has lost edits.
    """
    for number in listing.segments:
        if number >= state.next_segment and _has_records(fs, path, number):
            raise CorruptionError(
                segment_path(path, number), WAL_HEADER_BYTES, "the manifest does not list this log"
            )


def _sync_segment(fs: FileSystem, path: str, number: int) -> None:
    file = fs.open_append(segment_path(path, number))
    try:
        file.sync()
    finally:
        file.close()


def remove_orphans(
    fs: FileSystem,
    path: str,
    listing: Listing,
    state: ManifestState,
    manifest: int,
    report: RecoveryReport,
) -> None:
    """Remove unreferenced files. The next open retries any failed removal."""
    tables = state.version.by_number()
    segments = state.segments.keys() | state.version.value_log_segments()
    orphans = [
        *(table_path(path, number) for number in listing.tables if number not in tables),
        *(segment_path(path, n) for n in listing.segments if n not in segments),
        *(manifest_path(path, n) for n in listing.manifests if n != manifest),
        *(os.path.join(path, name) for name in listing.temporary),
    ]
    for orphan in orphans:
        with contextlib.suppress(OSError):
            fs.unlink(orphan)
            report.removed.append(os.path.basename(orphan))
