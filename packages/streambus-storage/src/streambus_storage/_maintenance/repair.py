"""`repair`: salvages a corrupt tree so that it opens again, and reports lost data.

Rules:

- All readable data is kept, and every guess is reported.
- All new files are written first; then one new manifest replaces the old one. A repair that is
  interrupted leaves the tree as it was, or repaired.
- Corrupt files stay, under a name that ends in ``.damaged``. A missing file is represented by an
  empty file with that suffix: the tree's owner recognises a repair by these names.
- A file that the system refuses to open, for example for lack of permission, is not corrupt. Such a
  file, or a file with an unknown format version, aborts the repair and leaves the directory
  unchanged.
"""

from __future__ import annotations

import contextlib
import errno
import os
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._compaction.jobs import open_standalone_table, write_memtable
from streambus_storage._engine.recovery import remove_orphans
from streambus_storage._env.directories import as_path
from streambus_storage._env.filenames import (
    CURRENT,
    DAMAGED_SUFFIX,
    Listing,
    classify_files,
    manifest_path,
    segment_path,
    table_path,
)
from streambus_storage._env.filesystem import check_platform
from streambus_storage._env.locking import lock_directory
from streambus_storage._env.open_files import OpenFiles
from streambus_storage._env.os_errors import translate
from streambus_storage._keys import successor
from streambus_storage._maintenance.format_check import check_formats
from streambus_storage._maintenance.verify import VerifyReport, verify_table
from streambus_storage._manifest.format import ManifestState, Segment, decode_manifest
from streambus_storage._manifest.manifest import Manifest, load_manifest, read_file
from streambus_storage._manifest.version import TableMeta, Version, VersionEdit
from streambus_storage._memtable.range_tombstones import flatten
from streambus_storage._options import Options
from streambus_storage._sstable.builder import TableBuilder
from streambus_storage._sstable.cache import BlockCache
from streambus_storage._sstable.data_block import RawValue
from streambus_storage._sstable.format import FOOTER_BYTES, decode_footer
from streambus_storage._sstable.reader import LazyValue, Table
from streambus_storage._value_log import ValueLogMeta
from streambus_storage._wal.reader import RecoveryReport
from streambus_storage._wal.salvage import salvage_log
from streambus_storage.errors import CorruptionError, NotATreeError, StorageIOError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import FileSystem
    from streambus_storage._sstable.data_block import DecodedBlock

_DAMAGE_ERRNOS = frozenset(
    (errno.ENOENT, errno.EIO, errno.EBADMSG, errno.ENODATA, getattr(errno, "EUCLEAN", errno.EIO))
)
"""Errors that indicate a missing file, bad sectors or file system corruption."""


class Loss(NamedTuple):
    """Data that a repair could not read.

    Attributes:
        path: The file.
        offset: The byte offset in the file.
        lower: A lower bound of the lost keys; None if unknown.
        upper: An upper bound of the lost keys; None if unknown.
        entries: Number of lost entries, deletes included; None if unknown.
        reason: A description of the corruption.
    """

    path: str
    offset: int
    lower: bytes | None
    upper: bytes | None
    entries: int | None
    reason: str


@dataclass(slots=True)
class RepairReport:
    """The result of a repair. Truthy if nothing is lost.

    If entries are lost, older versions of their keys may reappear, including deleted keys.

    Attributes:
        tables: Number of intact tables.
        rewritten: Number of partly readable tables that were rewritten.
        log_entries: Number of writes recovered from the WAL.
        guessed: True if the manifest was unreadable. The order of the tables was then inferred from
            their file numbers, and range deletes were lost. Check the data.
        lost: The data that could not be read.
        damaged: Names of the corrupt files, which are kept for inspection.
    """

    tables: int = 0
    rewritten: int = 0
    log_entries: int = 0
    guessed: bool = False
    lost: list[Loss] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return not (self.lost or self.guessed)


def repair(path: str | os.PathLike[str], options: Options | None = None) -> RepairReport:
    """Salvage all readable data so that a corrupt tree opens again. Intact data is unchanged.

    Restore a checkpoint instead, if there is a recent one. Cost: reads every byte of the tree.

    Args:
        path: The directory.
        options: The tree's options.

    Raises:
        InvalidTypeError, InvalidArgumentError: The path is not valid.
        NotATreeError: The directory contains no tree files.
        LockedError: The tree is open for writing.
        FormatVersionError: A file has an unknown format version. Nothing was changed.
        StorageIOError, DiskFullError: A file operation failed. The tree is as it was, or repaired.
    """
    directory = as_path(path)
    options = options or Options()
    fs = options.file_system
    check_platform(fs)
    with translate(directory, "list"):
        if not fs.exists(directory):
            raise NotATreeError(directory, "there is no such directory")
        listing = classify_files(fs.list_directory(directory))
    if not (listing.has_current or listing.manifests or listing.tables or listing.segments):
        raise NotATreeError(directory, "the directory contains no tree files")
    lock = lock_directory(fs, directory)
    try:
        return _Repair(directory, options).run()
    finally:
        lock.release()


class _Repair:
    """The state of one repair run. The caller holds the directory lock."""

    def __init__(self, directory: str, options: Options) -> None:
        self._directory = directory
        self._options = options
        self._fs: FileSystem = options.file_system
        self._report = RepairReport()
        with translate(directory, "list"):
            self._listing: Listing = classify_files(self._fs.list_directory(directory))
        self._next_table = max(self._listing.tables, default=0) + 1
        self._created_paths: list[str] = []
        self._damaged: dict[str, None] = {}  # paths, in the order in which they were found

    def run(self) -> RepairReport:
        """Read everything, write the missing files, and switch to the new manifest."""
        check_formats(self._fs, self._directory, self._listing)
        state = self._load_state()
        self._next_table = max(self._next_table, state.next_table)
        try:
            with translate(self._directory, "repair"):
                version = self._repair_tables(state.version)
                version = self._salvage_wal(version, state)
                for path in self._damaged:
                    self._quarantine(path)
                self._switch_manifest(version, state)
        except BaseException:
            for path in self._created_paths:
                with contextlib.suppress(OSError):
                    self._fs.unlink(path)
            raise
        return self._report

    def _load_state(self) -> ManifestState:
        """Return the manifest's state, or reconstruct it from the files."""
        try:
            return load_manifest(self._fs, self._directory)[0]
        except (CorruptionError, StorageIOError) as exc:
            _raise_unless_damage(exc)
            unreadable = exc.path
        self._mark_damaged(unreadable)
        if unreadable == os.path.join(self._directory, CURRENT):
            state = self._load_sole_manifest()
            if state is not None:
                return state
            for number in self._listing.manifests:
                self._mark_damaged(manifest_path(self._directory, number))
        self._report.guessed = True
        found: list[tuple[int, TableMeta]] = []
        for number in self._listing.tables:
            try:
                found.append((0, self._rebuild_meta(number)))
            except (CorruptionError, StorageIOError) as exc:
                self._record_loss(exc, None, None, None)
                self._mark_damaged(table_path(self._directory, number))
        return ManifestState(version=Version().apply(VersionEdit(added=found)))

    def _load_sole_manifest(self) -> ManifestState | None:
        """Return the state of the only manifest, if it is intact and all its files exist."""
        listing = self._listing
        if len(listing.manifests) != 1:
            return None
        [number] = listing.manifests
        path = manifest_path(self._directory, number)
        try:
            state, _ = decode_manifest(read_file(self._fs, path), number, path)
        except (CorruptionError, StorageIOError) as exc:
            _raise_unless_damage(exc)
            return None
        tables = {table.number for _, table in state.version.tables()}
        is_current = tables <= set(listing.tables) and set(state.segments) <= set(listing.segments)
        return state if is_current else None

    def _rebuild_meta(self, number: int) -> TableMeta:
        """Reconstruct a table's manifest entry."""
        path = table_path(self._directory, number)
        with translate(path, "read"):
            file = self._fs.open_read(path)
            try:
                size = file.size()
                begin = max(0, size - FOOTER_BYTES)
                footer = decode_footer(file.read(begin, FOOTER_BYTES), path, begin)
            finally:
                file.close()
        meta = TableMeta(number, size, footer.entries, footer.tombstones, b"", b"", 0)
        table = self._table(meta)
        upper = successor(table.index().last_keys[-1])
        try:
            lower = table.decoded_block(0, keep=False).keys[0]
        except CorruptionError:
            lower = b""
        return replace(meta, lower=lower, upper=upper, log=self._log_part(table))

    def _log_part(self, table: Table) -> ValueLogMeta | None:
        """Reconstruct a table's value log metadata from the value references in its blocks."""
        found: dict[int, int] = {}
        for number in range(len(table.index().offsets)):
            with contextlib.suppress(CorruptionError):  # `_salvage` reports the damage
                for value in table.decoded_block(number, keep=False).values:
                    if type(value) is RawValue and value.segment:
                        found[value.segment] = found.get(value.segment, 0) + value.length
        if not found:
            return None
        segment, size = found.popitem()
        length = 0
        with contextlib.suppress(OSError):  # `_salvage` reports the missing file
            file = self._fs.open_read(segment_path(self._directory, segment))
            length = file.size()
            file.close()
        return ValueLogMeta(segment, length, size)

    def _table(self, meta: TableMeta) -> Table:
        return open_standalone_table(self._fs, self._directory, meta, BlockCache(0), OpenFiles(2))

    # -- tables ------------------------------------------------------------------------------

    def _repair_tables(self, version: Version) -> Version:
        """Return the version with each corrupt table replaced by its readable entries."""
        edit = VersionEdit()
        renumber = False  # in level 0, a higher file number must mean a newer table
        for level, meta in sorted(version.tables(), key=lambda row: (row[0], row[1].number)):
            try:
                verify_table(self._table(meta), VerifyReport())
            except (CorruptionError, StorageIOError) as exc:
                _raise_unless_damage(exc)
                edit.removed.append(meta.number)
                edit.added += [(level, table) for table in self._salvage(meta)]
                renumber = renumber or level == 0
                continue
            self._report.tables += 1
            if renumber and level == 0:
                edit.removed.append(meta.number)
                edit.added.append((level, self._renumber(meta)))
        return version.apply(edit)

    def _salvage(self, meta: TableMeta) -> list[TableMeta]:
        """Copy a table's readable entries into new tables."""
        path = table_path(self._directory, meta.number)
        self._mark_damaged(path)
        table = self._table(meta)
        try:
            last_keys = table.index().last_keys
        except (CorruptionError, StorageIOError) as exc:
            self._record_loss(exc, meta.lower, meta.upper, meta.entries)
            return []
        builder = TableBuilder(self._fs, self._options, self._new_path, meta.clean, _no_tick)
        previous_key: bytes | None = None
        for number, last in enumerate(last_keys):
            lower = meta.lower if number == 0 else successor(last_keys[number - 1])
            try:
                block = table.decoded_block(number, keep=False)
            except (CorruptionError, StorageIOError) as exc:
                self._record_loss(exc, lower, last, table.index().counts[number])
                continue
            keys, values = self._readable_entries(table, block, previous_key)
            if keys:
                previous_key = keys[-1]
                builder.add(keys, values)
        self._report.rewritten += 1
        return builder.finish()

    def _readable_entries(
        self, table: Table, block: DecodedBlock, before: bytes | None
    ) -> tuple[list[bytes], list[bytes | None]]:
        """Return the entries of a block whose values can be read, in ascending order."""
        keys: list[bytes] = []
        values: list[bytes | None] = []
        for key, value in zip(block.keys, block.values, strict=True):
            if before is not None and key <= before:
                continue
            if value is not None and type(value) is not bytes:
                try:
                    value = LazyValue(table, value).read()
                except (CorruptionError, StorageIOError) as exc:
                    self._record_loss(exc, key, key, 1)
                    self._mark_damaged(exc.path)
                    continue
            keys.append(key)
            values.append(value)
            before = key
        return keys, values

    def _renumber(self, meta: TableMeta) -> TableMeta:
        """Give an intact table a new number, by a hard link."""
        number, path = self._new_path()
        self._fs.link(table_path(self._directory, meta.number), path)
        return replace(meta, number=number)

    def _new_path(self) -> tuple[int, str]:
        number = self._next_table
        self._next_table += 1
        path = table_path(self._directory, number)
        self._created_paths.append(path)
        return number, path

    # -- WAL salvage and the new manifest ----------------------------------------------------

    def _salvage_wal(self, version: Version, state: ManifestState) -> Version:
        """Return the version with the WAL's writes added as the newest data."""

        def lose(exc: CorruptionError | StorageIOError) -> None:
            self._record_loss(exc, None, None, None)
            self._mark_damaged(exc.path)

        if self._report.guessed:
            # Memtables are flushed in order. A value log segment was therefore fully flushed if a
            # later segment is also a value log, or if the next segment was deleted. Replaying such
            # a segment would overwrite newer values.
            value_logs, existing = version.value_log_segments(), set(self._listing.segments)
            flushed = {n for n in value_logs if n < max(value_logs) or n + 1 not in existing}
            segments = [Segment(n) for n in self._listing.segments if n not in flushed]
        else:
            segments = [state.segments[number] for number in sorted(state.segments)]
        log = salvage_log(self._fs, self._directory, segments, version.sequence, lose)
        self._report.log_entries = log.entries
        builder = TableBuilder(self._fs, self._options, self._new_path, log.last, _no_tick)
        write_memtable(log.memtable, log.memtable.order.snapshot(), builder, _no_tick)
        added = [(0, table) for table in builder.finish()]
        deleted = flatten(log.memtable.range_tombstones)
        return version.apply(VersionEdit(added=added, deleted=deleted, sequence=log.last))

    def _switch_manifest(self, version: Version, state: ManifestState) -> None:
        """Switch to the new manifest and delete unreferenced files."""
        listing = self._listing
        fresh = ManifestState(
            version=version,
            next_table=self._next_table,
            next_segment=max([state.next_segment - 1, *listing.segments]) + 1,
        )
        self._fs.sync_directory(self._directory)
        self._created_paths = []  # keep the tables after an error: the new manifest may list them
        manifest = Manifest(self._fs, self._directory, max(listing.manifests, default=0) + 1, fresh)
        manifest.close()
        remove_orphans(self._fs, self._directory, listing, fresh, manifest.number, RecoveryReport())

    def _mark_damaged(self, path: str) -> None:
        """Record a corrupt file, to be preserved as ``.damaged`` once all files have been read."""
        self._damaged[path] = None

    def _quarantine(self, path: str) -> None:
        """Hard-link a corrupt file under its ``.damaged`` name, or create an empty marker file."""
        name = path + DAMAGED_SUFFIX
        try:
            self._fs.link(path, name)
        except OSError:  # the file is missing, or the link already exists
            with contextlib.suppress(OSError):
                self._fs.create(name).close()
        else:
            self._report.damaged.append(os.path.basename(name))

    def _record_loss(
        self,
        exc: CorruptionError | StorageIOError,
        lower: bytes | None,
        upper: bytes | None,
        entries: int | None,
    ) -> None:
        _raise_unless_damage(exc)
        offset = exc.offset if isinstance(exc, CorruptionError) else 0
        reason = exc.reason if isinstance(exc, CorruptionError) else str(exc)
        self._report.lost.append(Loss(exc.path, offset, lower, upper, entries, reason))


def _raise_unless_damage(error: CorruptionError | StorageIOError) -> None:
    """Re-raise an error that does not indicate corruption, so that intact data is not dropped."""
    if isinstance(error, StorageIOError) and error.errno not in _DAMAGE_ERRNOS:
        raise error


def _no_tick(size: int) -> None:
    """A pacing callback that does nothing, because no other work runs during a repair."""
