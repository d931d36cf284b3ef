"""Reads the records that index entries point to, through a cache of decoded batches."""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from typing import TYPE_CHECKING

from streambus_protocol import BatchFlags, FoundHeader, FoundRecord, decode_columns
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from streambus_broker.log.store import LogStore
    from streambus_broker.lookup.partition import PartitionIndex
    from streambus_protocol import Columns

ABSENT = FoundRecord(0, None, -1, -1, None, ())
_CACHE_BYTES = 8 * 1024 * 1024
_BATCH_OVERHEAD_BYTES = 900
_RECORD_OVERHEAD_BYTES = 120
_HEADER_OVERHEAD_BYTES = 200
_APPEND_TIME = int(BatchFlags.LOG_APPEND_TIME)


class RecordReader:
    """Reads single records, and keeps the most recently used batches."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._batches: OrderedDict[object, tuple[Columns, int]] = OrderedDict()
        self._size_bytes = 0

    def clear(self) -> None:
        """Forget all batches."""
        self._batches.clear()
        self._size_bytes = 0

    def read(
        self, index: PartitionIndex, key: bytes, offset: int, base_offset: int
    ) -> FoundRecord | None:
        """The record at an offset; `ABSENT` if it has another key, and None if there is none.

        Raises:
            StorageError: The log cannot be read.
        """
        columns = self._columns(index, base_offset)
        if columns is None or columns.keys is None:
            return None
        header = columns.header
        at = offset - base_offset
        if (deltas := columns.offset_deltas) is not None:
            at = bisect_left(deltas, at)
        if at >= len(columns.keys) or (deltas and base_offset + deltas[at] != offset):
            return None
        if columns.keys[at] != key:
            return ABSENT
        if header.flags & _APPEND_TIME:
            timestamp_ms = header.max_timestamp_ms
        else:
            delta_ms = columns.timestamp_deltas[at] if columns.timestamp_deltas else 0
            # A producer may send any sum, and the response has 64 bits.
            timestamp_ms = max(-(2**63), min(header.base_timestamp_ms + delta_ms, 2**63 - 1))
        headers = tuple(map(FoundHeader._make, columns.headers(at))) if columns.flat_headers else ()
        return FoundRecord(0, None, offset, timestamp_ms, columns.values[at], headers)

    def _columns(self, index: PartitionIndex, base_offset: int) -> Columns | None:
        # An index that was behind may have missed a removed tombstone. Only the log then shows
        # that the key is deleted, so batches from before that removal must not be used.
        name = index, base_offset, index.log.compaction.forgetting_to
        if (cached := self._batches.get(name)) is not None:
            self._batches.move_to_end(name)
            return cached[0]
        batch = self._store.batch_at(index.log, base_offset)
        if batch is None:
            return None
        try:
            columns = decode_columns(batch, verify=False)
        except BatchError:
            return None
        size_bytes = _memory_bytes(columns)
        if size_bytes <= _CACHE_BYTES:
            self._batches[name] = columns, size_bytes
            self._size_bytes += size_bytes
        while self._size_bytes > _CACHE_BYTES:
            _, (_, freed_bytes) = self._batches.popitem(last=False)
            self._size_bytes -= freed_bytes
        return columns


def _memory_bytes(columns: Columns) -> int:
    header = columns.header
    size_bytes = max(header.columns_length, header.length)
    if header.codec and not header.columns_length:  # Kafka's format does not state its size
        parts = [columns.values, columns.keys, *(columns.flat_headers or ())]
        size_bytes = sum(len(each) for part in parts for each in part or () if each)
    record_bytes = _RECORD_OVERHEAD_BYTES + (_HEADER_OVERHEAD_BYTES if columns.flat_headers else 0)
    return size_bytes + _BATCH_OVERHEAD_BYTES + record_bytes * header.record_count
