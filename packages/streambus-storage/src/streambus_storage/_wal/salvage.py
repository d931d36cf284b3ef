"""Salvages a corrupt WAL by reading all intact records, including those after the corruption."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._env.filenames import segment_path
from streambus_storage._manifest.manifest import read_whole
from streambus_storage._memtable.memtable import MemTable
from streambus_storage._wal.format import (
    RECORD_MAGIC,
    WAL_HEADER_BYTES,
    WalRecord,
    check_wal_header,
    decode_record,
)
from streambus_storage._wal.reader import fill
from streambus_storage.errors import CorruptionError, StorageIOError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._env.filesystem import FileSystem
    from streambus_storage._manifest.format import Segment


class Salvaged(NamedTuple):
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
    lose: Callable[[CorruptionError | StorageIOError], None],
) -> Salvaged:
    """Read all intact records of the WAL.

    Args:
        file_system: The file system.
        directory: The tree's directory.
        segments: The live segments, oldest first.
        flushed: Everything up to this sequence number is in tables.
        lose: Called for each unreadable region, but not for a tail that was never durable.
    """
    memtable = MemTable(0, flushed + 1)
    last, entries = flushed, 0
    for segment in segments:
        path = segment_path(directory, segment.number)
        try:
            data = read_whole(file_system, path)[: segment.sealed]
            seed = check_wal_header(data, segment.number, path)
        except (CorruptionError, StorageIOError) as exc:
            lose(exc)
            continue
        offset = WAL_HEADER_BYTES
        while offset < len(data):
            record = decode_record(data, offset, seed)
            if isinstance(record, WalRecord):
                if not record.is_mark and record.sequence > last:
                    fill(memtable, record)
                    last = record.last_sequence
                    entries += len(record.keys) + len(record.ranges)
                offset = record.end
                continue
            following = _next_record(data, offset + 1, seed)
            if following < len(data) or segment.sealed is not None:
                size = following - offset
                lose(CorruptionError(path, offset, f"{record}; {size} bytes are lost"))
            offset = following
    return Salvaged(memtable, last, entries)


def _next_record(data: bytes, offset: int, seed: int) -> int:
    """Return where the next intact record begins, or the end of the data."""
    at = data.find(RECORD_MAGIC, offset)
    while at >= 0:
        begin = at - 8
        if begin >= offset and isinstance(decode_record(data, begin, seed), WalRecord):
            return begin
        at = data.find(RECORD_MAGIC, at + 1)
    return len(data)
