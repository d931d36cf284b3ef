"""Salvages a corrupt WAL by reading all intact records, including those after the corruption."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._env.filenames import segment_path
from streambus_storage._manifest.manifest import read_file
from streambus_storage._memtable.memtable import MemTable
from streambus_storage._wal.format import (
    RECORD_MAGIC,
    WAL_HEADER_BYTES,
    WalRecord,
    check_wal_header,
    decode_record,
)
from streambus_storage._wal.reader import apply_record
from streambus_storage.errors import CorruptionError, StorageIOError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._env.filesystem import FileSystem
    from streambus_storage._manifest.format import Segment


class SalvageResult(NamedTuple):
    """The writes salvaged from a log.

    Attributes:
        memtable: A memtable that contains the recovered writes.
        last: Sequence number of the last recovered write.
        entries: Number of writes.
    """

    memtable: MemTable
    last: int
    entries: int


def salvage_log(
    file_system: FileSystem,
    directory: str,
    segments: list[Segment],
    flushed: int,
    on_loss: Callable[[CorruptionError | StorageIOError], None],
) -> SalvageResult:
    """Read all intact records of the WAL.

    Args:
        file_system: The file system.
        directory: The tree's directory.
        segments: The live segments, oldest first.
        flushed: Everything up to this sequence number is in tables.
        on_loss: Called for each unreadable region, but not for a tail that was never durable.
    """
    memtable = MemTable(0, flushed + 1)
    last, entries = flushed, 0
    for segment in segments:
        path = segment_path(directory, segment.number)
        try:
            data = read_file(file_system, path)[: segment.sealed]
            seed = check_wal_header(data, segment.number, path)
        except (CorruptionError, StorageIOError) as exc:
            on_loss(exc)
            continue
        offset = WAL_HEADER_BYTES
        while offset < len(data):
            record = decode_record(data, offset, seed)
            if isinstance(record, WalRecord):
                if not record.is_sync_marker and record.sequence > last:
                    apply_record(memtable, record)
                    last = record.last_sequence
                    entries += len(record.keys) + len(record.ranges)
                offset = record.end
                continue
            next_offset = _next_record(data, offset + 1, seed)
            if next_offset < len(data) or segment.sealed is not None:
                size = next_offset - offset
                on_loss(CorruptionError(path, offset, f"{record}; {size} bytes are lost"))
            offset = next_offset
    return SalvageResult(memtable, last, entries)


def _next_record(data: bytes, offset: int, seed: int) -> int:
    """Return where the next intact record begins, or the end of the data."""
    at = data.find(RECORD_MAGIC, offset)
    while at >= 0:
        begin = at - 8
        if begin >= offset and isinstance(decode_record(data, begin, seed), WalRecord):
            return begin
        at = data.find(RECORD_MAGIC, at + 1)
    return len(data)
