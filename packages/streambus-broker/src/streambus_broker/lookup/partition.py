"""The key index of one replica: which records it contains, and when it is valid.

Rules:
    1. The index maps each key to its last record below the stable offset. Aborted, control, keyless
       and undecodable records are skipped, and a tombstone deletes its key.
    2. The index depends on the log up to the high watermark, which includes the markers of its
       transactions. It is valid while the log has that offset in the same leader epoch, and does
       not begin earlier than it did. Otherwise it is deleted, and built again.
    3. The log has the last word: see `records`.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_128_digest

from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL
from streambus_broker.lookup.tree import encode_entries
from streambus_broker.partitions.epochs import NO_EPOCH
from streambus_client import partition_for_key
from streambus_protocol import NamedTuple, decode_columns, read_batch_header
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.lookup.tree import IndexTree
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import Columns

STEP_RECORDS = 500
"""The most entries of one write, which takes about a millisecond."""
_READ_BYTES_MIN, _READ_BYTES_MAX = 32 * 1024, 256 * 1024
_FORMAT = 1
_POSITION = struct.Struct(">5q")
_CHECKED_KEYS = 16
"""The records of a batch whose placement is checked. Added partitions move at least half."""
_MURMUR2_KEY_BYTES_MAX = 16 * 1024
"""This hash runs in Python, so a longer key would hold the event loop."""


def is_indexed(log: PartitionLog) -> bool:
    """Whether a replica needs an index. A link can give a tiered copy its source's setting."""
    settings = log.settings
    return settings.key_index and not (settings.importing or settings.is_tiered or log.remote)


class Position(NamedTuple):
    """How far an index has come, and which log it describes.

    Attributes:
        offset: All records below it are indexed.
        watermark: The highest high watermark at which records were read.
        epoch: The leader epoch of the offset before ``watermark``.
        start_offset: Entries below it may be missing.
        misplaced_offset: The last record seen whose key belongs to another partition; -1 for none.
    """

    offset: int = 0
    watermark: int = 0
    epoch: int = NO_EPOCH
    start_offset: int = 0
    misplaced_offset: int = -1


class IndexCounters:
    """What a broker's indexer has done since the start.

    Attributes:
        records: Records that were indexed.
        skipped_batches: Batches that do not decode.
        rebuilds: Indexes of partitions that were deleted to be built again.
    """

    records = 0
    skipped_batches = 0
    rebuilds = 0


class PartitionIndex:
    """A replica's index, continued from its stored position if that is valid.

    Attributes:
        replica: The replica.
        log: Its log.
        position: The position, as it is stored.
        setbacks: The log's count of that name when the index was loaded.
        goal: The offset that the indexer is working towards.
        goal_s: When the goal was set, on the event loop's clock.
        expired_to: Merges may discard the entries below this offset.

    Raises:
        StorageError: The tree cannot be read or written.
    """

    def __init__(
        self, state: ClusterState, tree: IndexTree, replica: Replica, counters: IndexCounters
    ) -> None:
        self.replica = replica
        self.log = log = replica.stored.log
        self.position = Position()
        self.setbacks = log.setbacks
        self.goal = 0
        self.goal_s = 0.0
        self.expired_to = 0
        self._tree = tree
        self._counters = counters
        self._settings = log.settings
        self._erased_epoch = replica.stored.erased_epoch
        self._keys: list[bytes] = []  # read, but not written yet
        self._entries: list[bytes | None] = []
        self._read = self.position  # the position once those are written
        self._read_bytes = _READ_BYTES_MIN
        topic = state.topics[log.topic]
        self._partition_count = len(topic.partitions)
        placement = self._partition_count, log.settings.partitioner
        source = state.cluster.cluster_id, topic.topic_id, self._erased_epoch
        self._identity = xxh3_128_digest(repr((_FORMAT, *source, *placement)).encode())
        self._load()

    def _load(self) -> None:
        stored = self._tree.position(self.log.prefix)
        if stored is None:
            return
        if stored[: -_POSITION.size] == self._identity:
            self.position = self._read = Position(*_POSITION.unpack(stored[-_POSITION.size :]))
            if self.is_valid():
                return
        self._tree.drop(self.log.partition_id)
        self._counters.rebuilds += 1
        self.position = self._read = Position()

    def is_valid(self) -> bool:
        """Whether this object still describes its log; see rule 2."""
        log = self.log
        stored = self.replica.stored
        read = self._read
        return (
            log.setbacks == self.setbacks
            and log.settings is self._settings
            and stored.erased_epoch == self._erased_epoch
            and read.watermark <= log.next_offset
            and read.epoch == stored.epochs.epoch_before(read.watermark)
            and read.start_offset <= log.earliest_offset
        )

    @property
    def lag(self) -> int:
        """The number of stable offsets that are not indexed yet."""
        return max(0, self.log.stable_offset - max(self.position.offset, self.log.earliest_offset))

    @property
    def is_behind(self) -> bool:
        """Whether `read` and `write` can advance the position."""
        return self.position.offset < self.log.stable_offset

    @property
    def has_misplaced_keys(self) -> bool:
        """Whether the log has a record that a lookup would seek in another partition."""
        return self.position.misplaced_offset >= self.log.earliest_offset

    def is_misplaced(self, key: bytes) -> bool:
        """Whether the topic's hash sends a key to another partition."""
        name = self._settings.partitioner
        is_unhashed = name == "crc32" and not key  # as in librdkafka
        is_too_long = name == "murmur2" and len(key) > _MURMUR2_KEY_BYTES_MAX
        if self._partition_count == 1 or is_unhashed or is_too_long:
            return False
        return partition_for_key(key, self._partition_count, name) != self.log.partition

    def read(self) -> None:
        """Read the next stable batches, unless the last ones are not completely written.

        Raises:
            StorageError: The log cannot be read.
        """
        log = self.log
        stored = self.replica.stored
        if self._keys or not log.transactions.is_complete:
            return
        start = max(self.position.offset, log.earliest_offset)
        stop = log.stable_offset
        misplaced_offset = self.position.misplaced_offset
        data = b""
        if start < stop:
            data = stored.store.read(log, start, self._read_bytes, stop_offset=stop)
        header = None
        rest = memoryview(data)
        while rest:
            try:
                columns = decode_columns(rest, verify=False)  # the tree has its own checksums
                header = columns.header
            except BatchError:
                columns = None
                header = read_batch_header(rest)
                self._counters.skipped_batches += 1
            rest = rest[header.length :]
            is_aborted = header.flags & TRANSACTIONAL and log.transactions.is_aborted(
                header.producer_id, header.base_offset
            )
            if columns is None or is_aborted or header.flags & CONTROL:
                continue
            self._add(columns)
            if self._partition_count > 1:
                misplaced_offset = max(misplaced_offset, self._last_misplaced(columns))
        end = max(start, stop) if header is None else header.next_offset
        step_bytes = STEP_RECORDS * len(data) // max(1, end - start)  # at the present record size
        self._read_bytes = max(_READ_BYTES_MIN, min(step_bytes, _READ_BYTES_MAX))
        watermark = max(self.position.watermark, log.high_watermark)
        epoch = stored.epochs.epoch_before(watermark)
        self._read = Position(end, watermark, epoch, log.earliest_offset, misplaced_offset)

    def _add(self, columns: Columns) -> None:
        """Queue a batch's entries."""
        keys: list[Any] | None = columns.keys
        if keys is None:
            return
        values = columns.values
        entries = encode_entries(columns)
        if None in keys or None in values:
            for key, value, entry in zip(keys, values, entries, strict=True):
                if key is not None:
                    self._keys.append(key)
                    self._entries.append(None if value is None else entry)
        else:
            self._keys += keys
            self._entries += entries

    def _last_misplaced(self, columns: Columns) -> int:
        """The offset of the last misplaced value among a batch's last records; -1 for none."""
        keys = columns.keys or ()
        for at in range(len(keys) - 1, -1, -1)[:_CHECKED_KEYS]:
            key = keys[at]
            if key is not None and columns.values[at] is not None and self.is_misplaced(key):
                return columns.offsets[at]
        return -1

    def write(self) -> None:
        """Write up to `STEP_RECORDS` of the entries that were read.

        Raises:
            StorageError: Nothing was written; the call can be repeated.
        """
        keys = self._keys[:STEP_RECORDS]
        position = self._read
        if len(keys) < len(self._keys):
            position = position._replace(offset=self.position.offset)
        stored = self._identity + _POSITION.pack(*position)
        self._tree.write(self.log.prefix, keys, self._entries[:STEP_RECORDS], stored)
        del self._keys[:STEP_RECORDS], self._entries[:STEP_RECORDS]
        self.position = position
        self._counters.records += len(keys)

    def write_start(self) -> None:
        """Store the log's present start in the position; raises as `write`."""
        self._read = self._read._replace(start_offset=self.log.earliest_offset)
        self.write()
