"""Snapshots as files: one with the state machine's bytes, one with the metadata.

``snapshot-<index>-<term>.data`` contains the state. ``snapshot-<index>-<term>.meta`` is written
once the data file is durable, and marks the snapshot as complete. The meta file contains the
metadata and a checksum for each block of ``BLOCK_BYTES``, so that partial reads can be verified.

``incoming.data`` collects the chunks from a leader, and ``incoming.pieces`` has their checksums.
After a crash a transfer continues after the last durable, valid chunk.

The caller must hold a lock while writing. Reading needs no lock.
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack
from xxhash import xxh3_64, xxh3_64_intdigest

from streambus_raft._model.membership import Membership, membership_from_fields
from streambus_raft._model.storage import SnapshotMeta, SnapshotPiece
from streambus_raft._storage.checksummed_file import (
    CheckedFileError,
    decode_checksummed,
    encode_checksummed,
    write_durably,
)
from streambus_raft._storage.segment import HEADER_BYTES, encode_header, encode_record, scan_segment
from streambus_raft._types import NUMBER_MAX, Index, Term
from streambus_raft.errors import (
    LogDamagedError,
    MessageMalformedError,
    SnapshotGoneError,
    SnapshotMismatchError,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_raft._storage.filesystem import AppendFile, FileSystem

BLOCK_BYTES: Final = 64 * 1024
MAGIC: Final = b"SBRAFTSN"
VERSION: Final = 1
RETAINED_SNAPSHOTS: Final = 2
"""Number of retained snapshots: the newest, and an older one that a follower may be receiving."""
CHECKSUM_MASK: Final = NUMBER_MAX
_META_NAME: Final = re.compile(r"snapshot-(\d{20})-(\d{20})\.meta")
_DATA_NAME: Final = re.compile(r"snapshot-(\d{20})-(\d{20})\.data")
_CHUNK_LOG: Final = "incoming.pieces"
_INCOMING: Final = "incoming.data"
_CHUNK_LOG_SEGMENT: Final = 0  # the segment number in the records of incoming.pieces


class _StoredSnapshot(NamedTuple):
    meta: SnapshotMeta
    blocks: tuple[int, ...]


class PartialSnapshot(NamedTuple):
    """A partially received snapshot, of which ``size_bytes`` have arrived."""

    meta: SnapshotMeta
    size_bytes: int


class SnapshotFiles:
    """The snapshots of one directory.

    Attributes:
        newest: The newest complete snapshot, or None.
        partial: The snapshot that is arriving, or None.
    """

    def __init__(self, files: FileSystem, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._stored: dict[tuple[Index, Term], _StoredSnapshot] = {}
        self._data: AppendFile | None = None
        self._chunk_log: AppendFile | None = None
        self._chunk_log_position = 0
        self.newest: SnapshotMeta | None = None
        self.partial: PartialSnapshot | None = None

    def recover(self) -> None:
        """Find the complete snapshots, and remove files left by a crash.

        Raises:
            LogDamagedError: a snapshot's metadata is corrupt, or its bytes are missing.
            OSError: the disk failed.
        """
        names = self._files.list_directory(self._directory)
        for name in names:
            if match := _META_NAME.fullmatch(name):
                self._register(self._read_meta(name, (int(match[1]), int(match[2]))))
        for name in names:
            match = _DATA_NAME.fullmatch(name)
            leftover = match and (int(match[1]), int(match[2])) not in self._stored
            if leftover or name.endswith(".tmp"):
                self._files.unlink(self._path(name))
        self._recover_partial(names)

    def _read_meta(self, name: str, key: tuple[Index, int]) -> _StoredSnapshot:
        path = self._path(name)
        try:
            fields = decode_checksummed(MAGIC, VERSION, self._files.read(path))
            stored = stored_from_fields(fields)
        except (CheckedFileError, MessageMalformedError) as exc:
            raise LogDamagedError(path, 0, str(exc)) from exc
        if stored.meta[:2] != key:
            raise LogDamagedError(
                path, 0, f"the file describes a different snapshot: {stored.meta[:2]}"
            )
        data = self._path(_data_name(stored.meta))
        try:
            size = self._files.size(data)
        except FileNotFoundError:
            size = 0 if stored.meta.size_bytes == 0 else -1
        if size != stored.meta.size_bytes:
            problem = f"the snapshot has {size} of {stored.meta.size_bytes} bytes"
            raise LogDamagedError(data, max(size, 0), problem)
        return stored

    def _register(self, stored: _StoredSnapshot) -> None:
        self._stored[stored.meta.index, stored.meta.term] = stored
        if self.newest is None or stored.meta.index >= self.newest.index:
            self.newest = stored.meta

    # --- snapshots from a leader ---

    def _recover_partial(self, names: list[str]) -> None:
        if _CHUNK_LOG not in names or _INCOMING not in names:
            self._drop_partial(names)
            return
        scan = scan_segment(self._files.read(self._path(_CHUNK_LOG)), _CHUNK_LOG_SEGMENT)
        data = memoryview(self._files.read(self._path(_INCOMING)))
        meta: SnapshotMeta | None = None
        received = 0
        end = HEADER_BYTES
        for record in scan.records:
            fields = msgpack.unpackb(record.body, use_list=False)
            if meta is None:
                meta = meta_from_fields(fields)
            else:
                length, checksum = fields
                if xxh3_64_intdigest(data[received : received + length]) != checksum:
                    break
                received += length
            end = record.position + len(encode_record(record.body, 0, 0, 0))
        if meta is None or (self.newest is not None and meta.index <= self.newest.index):
            self._drop_partial(names)
            return
        self._files.truncate(self._path(_INCOMING), received)
        self._files.truncate(self._path(_CHUNK_LOG), end)
        self.partial = PartialSnapshot(meta, received)
        self._chunk_log_position = end

    def _drop_partial(self, names: Iterable[str]) -> None:
        self._close_incoming()
        self.partial = None
        for name in (_CHUNK_LOG, _INCOMING):
            if name in names:
                self._files.unlink(self._path(name))

    def add_chunk(self, chunk: SnapshotPiece) -> None:
        """Append a chunk of an arriving snapshot; :meth:`sync_chunks` makes it durable.

        Raises:
            SnapshotMismatchError: the chunk does not continue the previous chunk.
            OSError: the disk failed.
        """
        if chunk.offset == 0:
            self._drop_partial((_CHUNK_LOG, _INCOMING))
            self._data = self._files.open_append(self._path(_INCOMING))
            self._chunk_log = self._files.open_append(self._path(_CHUNK_LOG))
            self._chunk_log.write(encode_header(_CHUNK_LOG_SEGMENT, 0))
            self._chunk_log_position = HEADER_BYTES
            self.partial = PartialSnapshot(chunk.meta, 0)
            self._record_chunk(msgpack.packb(chunk.meta))
            self._files.sync_directory(self._directory)
        partial = self.partial
        if partial is None or partial.meta != chunk.meta or partial.size_bytes != chunk.offset:
            raise SnapshotMismatchError(
                chunk.meta.index, f"the chunk at byte {chunk.offset} is out of sequence"
            )
        if self._data is None:
            self._data = self._files.open_append(self._path(_INCOMING))
        if chunk.data:
            self._data.write(chunk.data)
            self._record_chunk(msgpack.packb((len(chunk.data), xxh3_64_intdigest(chunk.data))))
            self.partial = PartialSnapshot(chunk.meta, partial.size_bytes + len(chunk.data))

    def _record_chunk(self, body: bytes) -> None:
        if self._chunk_log is None:
            self._chunk_log = self._files.open_append(self._path(_CHUNK_LOG))
        framed = encode_record(body, _CHUNK_LOG_SEGMENT, self._chunk_log_position, 0)
        self._chunk_log.write(framed)
        self._chunk_log_position += len(framed)

    def sync_chunks(self) -> None:
        """Make the added chunks durable."""
        if self._data is not None:
            self._data.sync()
        if self._chunk_log is not None:
            self._chunk_log.sync()

    def complete(self, meta: SnapshotMeta) -> None:
        """Verify the fully received snapshot, and install it as the newest snapshot.

        Raises:
            SnapshotMismatchError: size or checksum is wrong. The chunks were dropped.
            OSError: the disk failed.
        """
        if meta.size_bytes == 0 and meta.index == 0:  # the first snapshot of a new cluster
            self._drop_partial((_CHUNK_LOG, _INCOMING))
            self._commit(_StoredSnapshot(meta, ()))
            return
        self.sync_chunks()
        self._close_incoming()
        total, blocks = xxh3_64(), []
        path, offset = self._path(_INCOMING), 0
        received_bytes = (
            self.partial.size_bytes if self.partial and self.partial.meta == meta else -1
        )
        while received_bytes == meta.size_bytes and offset < meta.size_bytes:
            block = self._files.read(path, offset, BLOCK_BYTES)
            total.update(block)
            blocks.append(xxh3_64_intdigest(block))
            offset += len(block)
        if received_bytes != meta.size_bytes or total.intdigest() & CHECKSUM_MASK != meta.checksum:
            self._drop_partial((_CHUNK_LOG, _INCOMING))
            problem = (
                f"wrong size or checksum (received {received_bytes} of {meta.size_bytes} bytes)"
            )
            raise SnapshotMismatchError(meta.index, problem)
        self._files.rename(path, self._path(_data_name(meta)))
        self._files.sync_directory(self._directory)
        self._commit(_StoredSnapshot(meta, tuple(blocks)))
        self._drop_partial((_CHUNK_LOG,))

    # --- this node's own snapshots ---

    def save(
        self, index: Index, term: Term, membership: Membership, chunks: Iterable[bytes]
    ) -> SnapshotMeta:
        """Durably write a snapshot of the local state machine.

        After failure: nothing has changed. A partial file that cannot be removed remains until the
        next start.
        """
        draft = SnapshotMeta(index, term, membership, 0, 0)
        path = self._path(_data_name(draft))
        if (stored := self._stored.get((index, term))) is not None:
            return stored.meta
        self._files.unlink(path)
        total, blocks, size = xxh3_64(), [], 0
        try:
            with closing(self._files.open_append(path)) as file:
                for block in _split_into_blocks(chunks):
                    file.write(block)
                    total.update(block)
                    blocks.append(xxh3_64_intdigest(block))
                    size += len(block)
                file.sync()
        except Exception:
            with suppress(OSError):  # repeated attempts must not fill the disk
                self._files.unlink(path)
            raise
        self._files.sync_directory(self._directory)
        meta = draft._replace(size_bytes=size, checksum=total.intdigest() & CHECKSUM_MASK)
        self._commit(_StoredSnapshot(meta, tuple(blocks)))
        return meta

    def _commit(self, stored: _StoredSnapshot) -> None:
        fields = (*stored.meta, BLOCK_BYTES, stored.blocks)
        data = encode_checksummed(MAGIC, VERSION, fields)
        write_durably(self._files, self._directory, _meta_name(stored.meta), data)
        self._register(stored)

    def remove_older(self, index: Index) -> None:
        """Remove the snapshots before ``index``, except the newest ``RETAINED_SNAPSHOTS``."""
        for key in sorted(self._stored)[:-RETAINED_SNAPSHOTS]:
            if key[0] < index:
                meta = self._stored.pop(key).meta
                self._files.unlink(self._path(_meta_name(meta)))
                self._files.sync_directory(self._directory)
                self._files.unlink(self._path(_data_name(meta)))

    # --- reading ---

    def read(self, meta: SnapshotMeta, offset: int, bytes_max: int) -> bytes:
        """Read and check a part of a snapshot. Cost: linear in the blocks of that part.

        Raises:
            SnapshotGoneError: the snapshot was removed.
            LogDamagedError: the snapshot is corrupt.
        """
        stored = self._stored.get((meta.index, meta.term))
        if stored is None or stored.meta != meta:
            raise SnapshotGoneError(f"the snapshot at {meta.index} no longer exists")
        end = min(offset + bytes_max, meta.size_bytes)
        if offset >= end:
            return b""
        first = offset // BLOCK_BYTES * BLOCK_BYTES
        last = min(-(-end // BLOCK_BYTES) * BLOCK_BYTES, meta.size_bytes)
        path = self._path(_data_name(meta))
        try:
            data = self._files.read(path, first, last - first)
        except FileNotFoundError:
            raise SnapshotGoneError(f"the snapshot at {meta.index} no longer exists") from None
        view = memoryview(data)
        for start in range(0, last - first, BLOCK_BYTES):
            expected = stored.blocks[(first + start) // BLOCK_BYTES]
            if xxh3_64_intdigest(view[start : start + BLOCK_BYTES]) != expected:
                raise LogDamagedError(path, first + start, "a snapshot's checksum does not match")
        return data[offset - first : end - first]

    def close(self) -> None:
        """Close the files of an arriving snapshot."""
        self._close_incoming()

    def _close_incoming(self) -> None:
        for file in (self._data, self._chunk_log):
            if file is not None:
                file.close()
        self._data = self._chunk_log = None

    def _path(self, name: str) -> str:
        return f"{self._directory}/{name}"


def _data_name(meta: SnapshotMeta) -> str:
    return f"snapshot-{meta.index:020}-{meta.term:020}.data"


def _meta_name(meta: SnapshotMeta) -> str:
    return f"snapshot-{meta.index:020}-{meta.term:020}.meta"


def _split_into_blocks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Split a stream of bytes into blocks of ``BLOCK_BYTES``; the last block may be shorter."""
    rest = bytearray()
    for chunk in chunks:
        rest += chunk
        whole = len(rest) // BLOCK_BYTES * BLOCK_BYTES
        if whole:
            view = bytes(memoryview(rest)[:whole])
            del rest[:whole]
            for start in range(0, whole, BLOCK_BYTES):
                yield view[start : start + BLOCK_BYTES]
    if rest:
        yield bytes(rest)


def meta_from_fields(fields: object) -> SnapshotMeta:
    """Check the decoded metadata of a snapshot.

    Raises:
        MessageMalformedError: shape, type or range is wrong.
    """
    if not isinstance(fields, tuple) or len(fields) != 5:
        raise MessageMalformedError("a snapshot's metadata must have five fields")
    index, term, membership, size, checksum = fields
    for number in (index, term, size, checksum):
        if type(number) is not int or not 0 <= number <= NUMBER_MAX:
            raise MessageMalformedError("a snapshot's metadata is out of range")
    return SnapshotMeta(index, Term(term), membership_from_fields(membership), size, checksum)


def stored_from_fields(fields: tuple[object, ...]) -> _StoredSnapshot:
    if len(fields) != 7 or fields[5] != BLOCK_BYTES or not isinstance(fields[6], tuple):
        raise MessageMalformedError("a snapshot's metadata is malformed")
    meta = meta_from_fields(fields[:5])
    blocks = fields[6]
    if set(map(type, blocks)) - {int} or len(blocks) != -(-meta.size_bytes // BLOCK_BYTES):
        raise MessageMalformedError("a snapshot's block checksums do not match its size")
    return _StoredSnapshot(meta, blocks)
