"""Runs the log compaction that the leader scheduled, yielding to the event loop between steps.

A batch is one entry of the tree, so cleaning is ``put`` of a smaller batch, or ``delete``. Readers
use snapshots, and are unaffected. An interrupted run is repeated, with the same result.

Retention and DeleteRecords may move the log start between two steps. Each write changes only the
batches that are still stored, and includes the log's new size. So the size is always exact.

Older records are removed before newer records, and tombstones last. So a deleted key never
reappears.

Records of aborted transactions are removed, and supersede nothing. Records of committed
transactions become non-transactional records. Only then are the transaction markers removed,
together with tombstones. A replica with records of a transaction and without its marker would wait
for the marker forever (KAFKA-14055).
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from streambus_broker.invariants import ensures
from streambus_broker.log import invariants
from streambus_broker.log.compaction import is_control
from streambus_broker.log.compaction_filter import (
    OffsetMap,
    count_tombstones,
    encode_retained,
    mask_superseded,
    mask_tombstones,
)
from streambus_broker.log.keys import (
    TOTALS,
    TOTALS_BYTES,
    batch_key,
    compaction_key,
)
from streambus_broker.log.transactions import TRANSACTIONAL, is_marker
from streambus_protocol import (
    KAFKA_MAGIC,
    NamedTuple,
    decode_columns,
    read_batch_header,
    set_settled,
)
from streambus_storage import WriteBatch, WriteStallError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.log.store import LogStore
    from streambus_protocol import BatchHeader, Columns
    from streambus_storage import LSMTree

SLICE_COST = 600
"""The limit on compaction work between two yields, measured in 100-byte records.

This much work takes well under a millisecond on an idle core.
"""
_SLICES_PER_SCAN = 20
_BATCH_COST = 20  # for a batch's header, its lookup and its write
_BYTES_PER_RECORD = 500  # this many bytes cost as much as one record
_OFFLOAD_COST = 2_000
"""A batch that costs more than this is compacted in a thread, as it cannot be split into steps."""
_RANGE_BATCHES = 128
"""Above this many adjacent batches, a range delete is cheaper than single deletes."""
_RANGE_BATCHES_MAX = 4_096
"""The most batches in one range delete; the cleaner remembers each of them until it is written."""


T = TypeVar("T")
Work = Callable[[], Any]
Run: TypeAlias = Generator[Work | None, Any, T]
"""Yields None after each slice to let other tasks run, or yields work for a thread. The caller runs
that work, and sends back its result.
"""


def wait_for_flush() -> None:
    """A run yields this in place of work to ask for a short pause, while the tree stalls writes."""


def wait_for_purge() -> None:
    """A run yields this in place of work to ask for a pause.

    It does so only between scans, because an open scan keeps the files that the purge replaces.
    """


@ensures(invariants.check_size)
def clean(store: LogStore, log: PartitionLog, *, keeps_formats: bool = True) -> Run[None]:
    """Run the compaction that is due on a log; ``keeps_formats`` is that of its `TopicRecord`.

    The caller must close the generator if the log is truncated, reset or removed from this broker.

    Raises:
        StorageError: The tree cannot be read or written; the run can be retried.
        BatchError: A batch is corrupt; it stays as it is.
    """
    tree, new_pass = store.tree, partial(_CleanerPass, store, log, keeps_formats=keeps_formats)
    while (
        stop := log.compaction.committed_mark(log.high_watermark).clean_to
    ) > log.compaction.cleaned_to:
        offset_map = OffsetMap()
        stop = yield from _build_offset_map(store, log, offset_map, stop)
        sweep = new_pass(partial(mask_superseded, last=offset_map), forgets=False)
        start = log.local_start_offset
        yield from sweep.run(start, stop)
        store.tail.invalidate(log.partition_id)  # no reader may get a removed record from now on
        position = store.position_at(log, stop)
        known = log.compaction.counted_to(position, log.start_position)
        if start == log.local_start_offset and position == known.clean_position:
            known = known._replace(clean_bytes=sweep.kept_bytes)  # the pass has seen every batch
            log.may_overcount = False
        log.compaction = known._replace(cleaned_to=stop, deletions=sweep.kept_tombstones)
        yield from _save_progress(tree, log)
    stop, start = (
        log.compaction.committed_mark(log.high_watermark).forget_to,
        log.compaction.forgotten_to,
    )
    if stop > start:
        sweep = new_pass(partial(mask_tombstones, stop=stop), forgets=True)
        if log.compaction.deletions:
            log.compaction = log.compaction.forgetting(stop)
            yield from _save_progress(tree, log)  # before any removal: see `TombstoneGuard`
            yield from sweep.run(start, stop)
        known = log.compaction
        log.compaction = known._replace(
            forgotten_to=stop, deletions=max(0, known.deletions - sweep.removed_records)
        )
        yield from _save_progress(tree, log)


class _StoredBatch(NamedTuple):
    """One batch as stored in the tree."""

    value: bytes | memoryview
    header: BatchHeader
    read_cost: float  # the time of its read, in records; the read budget equals one slice

    @property
    def cost(self) -> int:
        """The cost of examining the batch, in records."""
        records, length = self.header.record_count, self.header.columns_length
        return _BATCH_COST + records + length // _BYTES_PER_RECORD

    def decode(self) -> Columns:
        """Verify and decode the batch, so that corrupt data never gets a new, valid checksum."""
        return decode_columns(memoryview(self.value)[TOTALS_BYTES:])


class _Place(NamedTuple):
    """Where a batch is stored: its base offset, its byte position and its size."""

    base_offset: int
    position: int
    size_bytes: int


class _Change(NamedTuple):
    """Replaces one batch with a smaller ``value``, or deletes adjacent batches if that is None."""

    places: list[_Place]
    value: bytes | None


def _scan_batches(
    store: LogStore, log: PartitionLog, start: int, stop: int
) -> Iterator[_StoredBatch]:
    """Read batches between two offsets, enough for at most `_SLICES_PER_SCAN` compaction steps.

    Starting a scan is costly, but a scan that stays open keeps obsolete files on the disk.
    """
    found = store.tree.scan(batch_key(log.partition_id, start), batch_key(log.partition_id, stop))
    cost = 0
    try:
        for _, value in store.budget.charged(found):
            header = read_batch_header(value, TOTALS_BYTES)
            batch = _StoredBatch(value, header, SLICE_COST * store.budget.last_share)
            yield batch
            cost += batch.cost
            if cost >= _SLICES_PER_SCAN * SLICE_COST:
                return
    finally:
        found.close()


def _run_or_offload(batch: _StoredBatch, work: Work) -> Run[Any]:
    """Process a batch inline, or in a thread if it is large."""
    if batch.cost <= _OFFLOAD_COST:
        return work()
    return (yield work)


def _build_offset_map(store: LogStore, log: PartitionLog, last: OffsetMap, stop: int) -> Run[int]:
    """Map each key in the uncompacted part of the log to its last offset.

    Returns the offset that was reached within the memory limit.
    """
    position, cost = log.compaction.cleaned_to, 0.0
    while position < stop:
        before = position
        for found in _scan_batches(store, log, position, stop):
            position = found.header.next_offset
            if not is_control(found.header) and not _is_aborted(log, found.header):
                yield from _run_or_offload(found, partial(_index_batch, last, found))
            if last.is_full:
                return position
            cost += found.cost + found.read_cost
            if cost >= SLICE_COST:
                cost = 0
                yield None
        if position == before:
            break  # no more batches
    return stop


def _is_aborted(log: PartitionLog, header: BatchHeader) -> bool:
    """Whether a batch belongs to a transaction that was aborted."""
    return bool(header.flags & TRANSACTIONAL) and log.transactions.is_aborted(
        header.producer_id, header.base_offset
    )


def _index_batch(last: OffsetMap, found: _StoredBatch) -> None:
    last.add(found.decode())


def _write(write: Work) -> Run[None]:
    """Write to the tree; retry while it stalls writes."""
    while True:
        try:
            write()
        except WriteStallError:
            yield wait_for_flush
        else:
            return


def _save_progress(tree: LSMTree, log: PartitionLog) -> Run[None]:
    """Store the compaction's progress; unsaved work is repeated after a crash."""
    # Each attempt encodes the state again: a new mark may have been stored during a stall.
    yield from _write(lambda: tree.put(compaction_key(log.partition_id), log.compaction.encode()))


class _CleanerPass:
    """One compaction pass over a range of a log.

    It removes the records that ``evaluate`` rejects, and the control batches of old compactions.

    With ``forgets``, transaction markers are removed. Otherwise they stay, and count as tombstones.

    Attributes:
        kept_bytes: Bytes of the batches that stay.
        kept_tombstones: Records without a value that stay.
        removed_records: Records removed.
    """

    def __init__(
        self,
        store: LogStore,
        log: PartitionLog,
        evaluate: Callable[[Columns], list[bool] | None],
        *,
        forgets: bool,
        keeps_formats: bool,
    ) -> None:
        self._keeps_formats = keeps_formats
        self.kept_bytes = self.kept_tombstones = 0
        self.removed_records = 0
        self._store = store
        self._log = log
        self._filter = evaluate
        self._drops_tombstones = forgets
        self._emptied: list[_Place] = []  # adjacent emptied batches, which become one change
        self._changes: list[_Change] = []  # not written yet
        self._changed_bytes = 0  # the former size of their batches
        self._cost = 0.0  # work done in the current slice

    def run(self, position: int, stop: int) -> Run[None]:
        """Compact the batches between two offsets."""
        while position < stop:
            while self._store.tree.is_purge_behind():
                yield wait_for_purge
            before = position
            for found in _scan_batches(self._store, self._log, position, stop):
                position = found.header.next_offset
                # A thread must not search the aborted transactions while the loop changes them.
                work = partial(self._clean_batch, found, _is_aborted(self._log, found.header))
                self._queue_write(found, (yield from _run_or_offload(found, work)))
                self._cost += found.cost + found.read_cost
                if self._cost >= SLICE_COST:
                    yield from self._end_slice()
            if position == before:
                break  # no more batches
        self._queue_emptied()
        yield from _write(self._write_changes)
        yield None

    def _queue_write(self, found: _StoredBatch, cleaned: bytes | None) -> None:
        """Queue the write or the delete for a batch that `_clean_batch` has processed."""
        header = found.header
        place = _Place(header.base_offset, TOTALS.unpack_from(found.value)[0], header.length)
        if cleaned is None:
            self._emptied.append(place)
        if cleaned is not None or len(self._emptied) == _RANGE_BATCHES_MAX:
            self._queue_emptied()
        if cleaned:
            self._changes.append(_Change([place], bytes(found.value[:TOTALS_BYTES]) + cleaned))
            self._changed_bytes += header.length

    def _queue_emptied(self) -> None:
        if self._emptied:
            self._changes.append(_Change(self._emptied, None))
            self._changed_bytes += sum(each.size_bytes for each in self._emptied)
            self._emptied = []

    def _end_slice(self) -> Run[None]:
        """Yield to the event loop. Write first, if the changes outweigh the marks that go along."""
        self._cost = 0
        if self._changed_bytes >= sum(len(each.producers) for each in self._log.compaction.marks):
            yield from _write(self._write_changes)
        yield None

    def _write_changes(self) -> None:
        """Write the changes of the batches that are still stored, together with the new size."""
        log = self._log
        writes = WriteBatch()
        position = removed_bytes = 0
        for places, value in self._changes:
            stored = [each for each in places if each.base_offset >= log.local_start_offset]
            if stored:
                removed_bytes += _add_change(writes, log.partition_id, _Change(stored, value))
                position = stored[-1].position + stored[-1].size_bytes
        if writes:
            known = log.compaction.counted_to(position, log.start_position)
            known = known._replace(clean_bytes=max(0, known.clean_bytes - removed_bytes))
            writes.put(compaction_key(log.partition_id), known.encode())
            self._store.tree.write(writes)
            log.compaction = known
            log.oldest_batch = None
        self._changes = []
        self._changed_bytes = 0

    def _clean_batch(self, found: _StoredBatch, is_aborted: bool) -> bytes | None:
        """Return the compacted batch: b"" if it is unchanged, None if it is removed entirely."""
        header = found.header
        cleaned: bytes | None = None
        if is_marker(header):
            if not self._drops_tombstones:
                self.kept_tombstones += 1
                self.kept_bytes += header.length
                return b""
            self.removed_records += 1
        elif not is_control(header) and not is_aborted:
            columns = found.decode()
            kept = self._filter(columns)
            self.kept_tombstones += count_tombstones(columns, kept)
            if kept is None and not header.flags & TRANSACTIONAL:
                self.kept_bytes += header.length
                return b""
            cleaned = self._rewrite_batch(found, columns, kept)
        self.kept_bytes += 0 if cleaned is None else len(cleaned)
        return cleaned

    def _rewrite_batch(
        self, found: _StoredBatch, columns: Columns, kept: list[bool] | None
    ) -> bytes | None:
        """Encode a batch's retained records; a committed batch becomes non-transactional."""
        header = found.header
        if kept is None:
            if self._keeps_formats or header.magic != KAFKA_MAGIC:
                return set_settled(bytes(found.value[TOTALS_BYTES:]))
            kept = [True] * header.record_count
        self.removed_records += kept.count(False)
        plain = header._replace(flags=header.flags & ~TRANSACTIONAL)
        return encode_retained(
            columns._replace(header=plain), kept, keep_format=self._keeps_formats
        )


def _add_change(writes: WriteBatch, partition_id: int, change: _Change) -> int:
    """Add a change to a write; return by how many bytes it shrinks the log."""
    places, value = change
    first_key = batch_key(partition_id, places[0].base_offset)
    if value is not None:
        writes.put(first_key, value)
        return places[0].size_bytes - (len(value) - TOTALS_BYTES)
    if len(places) > _RANGE_BATCHES:
        writes.delete_range(first_key, batch_key(partition_id, places[-1].base_offset + 1))
    else:
        for each in places:
            writes.delete(batch_key(partition_id, each.base_offset))
    return sum(each.size_bytes for each in places)
