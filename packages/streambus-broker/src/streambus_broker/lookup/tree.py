"""The LSM tree ``index``, which holds the key indexes of all partitions of a broker.

    entry:     partition id (8), key digest (16)  ->  offset (8), distance to its batch's base (1-4)
    position:  zero (8), partition id (8)         ->  see `partition.Position`

Numbers are big-endian. Every write includes its partition's position, so a crash leaves an earlier
but consistent index, and writes need no sync.
"""

from __future__ import annotations

import struct
import threading
from contextlib import closing, suppress
from hashlib import blake2b
from typing import TYPE_CHECKING

from streambus_broker.config.table import KIB, MIB
from streambus_broker.log.keys import partition_prefix
from streambus_storage import (
    ClosedError,
    FilterVerdict,
    LSMTree,
    NotATreeError,
    StorageError,
    WriteBatch,
    destroy,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_broker.data_directory import DataDirectory
    from streambus_protocol import Columns

_DIGEST_BYTES = 16
_OFFSET_BYTES = 8
_SHORT_ENTRY, _ENTRY, _LONG_ENTRY = map(struct.Struct, (">QB", ">QH", ">QI"))
_POSITIONS = partition_prefix(0)  # partition ids begin at 1
_KEEP = FilterVerdict.KEEP
_REMOVE = FilterVerdict.REMOVE


def entry_keys(prefix: bytes, keys: Iterable[bytes]) -> list[bytes]:
    """The tree's keys for record keys. The digest is cryptographic, as the cleaner's is."""
    return [prefix + blake2b(key, digest_size=_DIGEST_BYTES).digest() for key in keys]


def encode_entries(columns: Columns) -> Iterable[bytes]:
    """Encode where each record of a batch is. Compaction keeps both offsets."""
    last_delta = columns.header.last_offset_delta
    if not last_delta:
        return (_SHORT_ENTRY.pack(columns.header.base_offset, 0),)
    layout = _LONG_ENTRY if last_delta >> 16 else _ENTRY if last_delta >> 8 else _SHORT_ENTRY
    return map(layout.pack, columns.offsets, columns.offset_deltas or range(len(columns.values)))


class IndexTree:
    """Opens, reads, writes and deletes the tree. Any method may raise `StorageError`.

    `open`, `close` and `discard` block, and may run in another thread.

    Attributes:
        opened: The tree; None while it is closed.
    """

    def __init__(self, directory: DataDirectory) -> None:
        self.opened: LSMTree | None = None
        self._directory = directory
        self._floors: dict[bytes, bytes] = {}  # by key prefix; the merging thread reads them
        self._lock = threading.Lock()  # a shutdown does not wait for the job's thread
        self._is_closed = False

    @property
    def tree(self) -> LSMTree:
        """The open tree."""
        if self.opened is None:
            raise ClosedError("the index is not open yet")
        return self.opened

    def open(self) -> None:
        """Open or create the tree, unless `close` was called."""
        options = self._directory.tree_options(
            memtable_bytes=6 * MIB,
            memtables_max=1,
            block_bytes=4 * KIB,
            table_bytes=4 * MIB,
            level0_trigger=16,  # merges are most of the cost, and filters keep reads cheap
            level0_slow=24,
            level1_bytes=32 * MIB,
            cache_bytes=2 * MIB,
            open_files_max=64,
            reserve_bytes=0,
            compaction_filter=self._filter,
            helper_processes=False,
            stall_seconds_max=0.0,  # the loop never waits
        )
        with self._lock:
            if not self._is_closed:
                self.opened = LSMTree.open(self._directory.index_path, options)

    def close(self) -> None:
        """Close the tree for good."""
        with self._lock:
            self._is_closed = True
            self._close(self.detach())

    def detach(self) -> LSMTree | None:
        """Stop using the tree, and return it for `discard`."""
        tree, self.opened = self.opened, None
        self._floors = {}
        return tree

    def discard(self, tree: LSMTree | None) -> None:
        """Close a detached tree, and delete the files."""
        with self._lock, suppress(NotATreeError):
            self._close(tree)
            if not self._is_closed:
                destroy(self._directory.index_path, self._directory.tree_options())

    @staticmethod
    def _close(tree: LSMTree | None) -> None:
        if tree is not None:
            with suppress(StorageError):  # the logs have everything that a failure loses
                tree.close()

    def find(self, prefix: bytes, key: bytes) -> tuple[int, int] | None:
        """The offset of a key's record and the base offset of its batch; None without an entry."""
        entry = self.tree.get(entry_keys(prefix, (key,))[0])
        if entry is None:
            return None
        offset = int.from_bytes(entry[:_OFFSET_BYTES])
        return offset, offset - int.from_bytes(entry[_OFFSET_BYTES:])

    def position(self, prefix: bytes) -> bytes | None:
        """A partition's stored position; None if it has no index."""
        return self.tree.get(_POSITIONS + prefix)

    def partition_ids(self) -> list[int]:
        """The partitions that have an index."""
        with closing(self.tree.keys(_POSITIONS, partition_prefix(1))) as keys:
            return [int.from_bytes(key) for key in keys]

    def write(
        self, prefix: bytes, keys: Sequence[bytes], entries: Sequence[bytes | None], position: bytes
    ) -> None:
        """Store entries in order, and a position, atomically. An entry of None deletes its key."""
        batch = WriteBatch()
        batch.keys += entry_keys(prefix, keys)
        batch.values += entries
        batch.put(_POSITIONS + prefix, position)
        self.tree.write(batch)

    def drop(self, partition_id: int) -> None:
        """Delete a partition's index."""
        prefix = partition_prefix(partition_id)
        self._floors.pop(prefix, None)
        batch = WriteBatch()
        batch.delete(_POSITIONS + prefix)
        batch.delete_range(prefix, partition_prefix(partition_id + 1))
        self.tree.write(batch)

    def expire(self, prefix: bytes, offset: int) -> None:
        """Let merges discard a partition's entries below an offset."""
        self._floors[prefix] = offset.to_bytes(_OFFSET_BYTES)

    def _filter(self, key: bytes, value: bytes) -> FilterVerdict:
        return _KEEP if value >= self._floors.get(key[:8], b"") else _REMOVE
