"""Delivers fetched records singly, in lists or as batches, rotating over partitions. Pure.

A batch is decoded, and its checksum verified, when its records are dequeued for delivery. Control
batches hold no records: the position advances past them, so that it reaches the end of the log.
"""

from __future__ import annotations

import copy
from bisect import bisect_left
from operator import length_hint
from typing import TYPE_CHECKING

from streambus_client._consumer.open_batch import OpenBatch, make_records
from streambus_client._consumer.partition_reader import Worklists
from streambus_client._types import Record, TopicPartition
from streambus_client.errors import ClientError, ProtocolViolationError
from streambus_protocol import NamedTuple, decode_columns, decode_rows
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_client._consumer.partition_reader import PartitionReader
    from streambus_client._types import RecordColumns
    from streambus_protocol import Columns


class _Run(NamedTuple):
    """Records that the caller iterates over directly, without a call per record.

    Attributes:
        reader: the reader of their partition.
        batch: the batch that holds the records.
        first: the index of the run's first record in the batch.
        records: the run's records; truncating this list prevents delivery of the removed records.
        iterator: an iterator over ``records``, which tracks the number remaining.
    """

    reader: PartitionReader
    batch: OpenBatch
    first: int
    records: list[Record]
    iterator: Iterator[Record]


class FetchBuffer:
    """Delivers records from one consumer's readers, which `Fetcher` fills.

    Attributes:
        worklists: the partition readers that have pending work.
        undo: readers with their positions before the present call. If an exception interrupts the
            call, these positions are restored, so that the records are redelivered.
        run: records that are being delivered one by one, if any.
        end_of: during a bounded read, the offset at which fetching and `take_columns` stop.
    """

    def __init__(self) -> None:
        self._readers: dict[TopicPartition, PartitionReader] = {}
        self.worklists = Worklists()
        self._failure: ClientError | None = None
        self.run: _Run | None = None
        self.undo: list[tuple[PartitionReader, int]] = []
        self.end_of: Callable[[PartitionReader], int] | None = None

    @property
    def readers(self) -> dict[TopicPartition, PartitionReader]:
        """The assigned partitions."""
        return self._readers

    def raise_failure(self) -> None:
        """Raise and clear the pending error, which the caller must handle before reading on."""
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def fail(self, reader: PartitionReader, error: ClientError) -> None:
        """Keep a partition's error for `raise_failure`, and for ``health``."""
        reader.error = copy.copy(error)
        self._failure = error

    def discard_records(self) -> None:
        """Free all fetched records, which reference cycles would keep until a full collection."""
        self.end_run()
        self._failure = None
        for reader in self._readers.values():
            reader.drop_batches()

    def has_records(self) -> bool:
        """Whether records are available."""
        return bool(self.worklists.ready)

    def take_columns(self) -> RecordColumns | None:
        """Return the undelivered records of the next batch as columns; None if there are none.

        Raises:
            ProtocolViolationError: a batch is corrupt; the position does not advance.
        """
        while opened := self._next_open():
            reader, batch = opened
            end = batch.next_offset if self.end_of is None else self.end_of(reader)
            if batch.offsets[batch.index] >= end:
                reader.rewind(max(reader.position, end))  # frees the buffer for other partitions
                continue
            self.undo.append((reader, reader.position))
            columns = batch.take_remaining(reader.where, end)
            self._update_position(reader, batch)
            return columns
        return None

    def take_one(self) -> Record | None:
        """Return the next buffered record, or None. Each batch is decoded only once.

        Raises:
            ProtocolViolationError: a batch is corrupt; the position does not advance.
        """
        opened = self._next_open()
        if opened is None:
            return None
        reader, batch = opened
        self.undo = [(reader, reader.position)]
        record = batch.take_one(reader.where)
        self._update_position(reader, batch)
        return record

    def begin_run(self) -> Iterator[Record] | None:
        """Start iterating over the next records; None if there are none.

        ``end_run`` derives the caller's position from the iterator.

        Raises:
            ProtocolViolationError: a batch is corrupt; the position does not advance.
        """
        self.end_run()
        opened = self._next_open()
        if opened is None:
            return None
        reader, batch = opened
        records = batch.peek(reader.where)
        iterator = iter(records)
        self.run = _Run(reader, batch, batch.index, records, iterator)
        return iterator

    def end_run(self) -> None:
        """End the iteration started by `begin_run`, and update the partition's position.

        Every public call does this first. Safe to repeat after an interruption.
        """
        run = self.run
        if run is None:
            return
        reader, batch, first, records, iterator = run
        seen = len(records) - length_hint(iterator)
        del records[seen:]  # the iterator is at its end then, and ``seen`` stays the same
        if reader.open is batch:
            batch.index = first + seen
            self._update_position(reader, batch)
        self.run = None

    def position_of(self, reader: PartitionReader) -> int:
        """A partition's position, also during a run. Safe from any thread."""
        run = self.run
        if run is None or run.reader is not reader:
            return reader.position
        index = run.first + len(run.records) - length_hint(run.iterator)
        if index < len(run.batch.offsets):
            return run.batch.offsets[index]
        return run.batch.next_offset if reader.batches else reader.fetch_offset

    def _update_position(self, reader: PartitionReader, batch: OpenBatch) -> None:
        """Update the position after part of the open batch was delivered."""
        if batch.index < len(batch.offsets):
            reader.position = batch.offsets[batch.index]
            self.worklists.advanced[reader] = None
        else:
            reader.finish_batch(batch.next_offset)

    def take_records(self, records_max: int) -> list[Record]:
        """Take up to ``records_max`` records, from several partitions if necessary.

        Raises:
            ProtocolViolationError: as for `take_from`.
        """
        taken: list[Record] = []
        ready = self.worklists.ready
        while ready and len(taken) < records_max:
            taken += self.take_from(next(iter(ready)), records_max - len(taken), first=not taken)
        return taken

    def take_from(self, reader: PartitionReader, records_max: int, *, first: bool) -> list[Record]:
        """Return a partition's next buffered records, up to ``records_max``.

        The result consists of whole batches, or of a part of a single batch.

        Args:
            reader: the partition.
            records_max: the most records to take.
            first: whether the caller has no other records to deliver.

        Raises:
            ProtocolViolationError: a batch is corrupt. If deliverable records precede the corrupt
                batch, the error is kept for `raise_failure` instead.
        """
        self.undo.append((reader, reader.position))
        taken: list[Record] = []
        batches, where = reader.batches, reader.where
        try:
            while batches and reader.open is None:
                count, header, data, start = batches[0]
                if count > records_max:
                    break
                if not count or header.base_offset < reader.position:
                    self._open_next(reader)
                    continue
                if rows := decode_rows(header, data, start, Record, where.topic, where.partition):
                    taken += rows
                    batches.popleft()
                    reader.buffered_bytes -= header.length
                    self.worklists.ready_bytes -= header.length
                elif columns := self._decode_next(reader):
                    _, values, keys, _, headers, _ = columns
                    taken += make_records(
                        where, columns.offsets, columns.timestamps_ms, keys, values, headers
                    )
                records_max -= count
                reader.position = header.base_offset + header.last_offset_delta + 1
            if taken and reader.open is None:
                reader.finish_batch(reader.position)
            elif batch := reader.open or self._open_next(reader):
                taken += batch.records(reader.where, records_max)
                self._update_position(reader, batch)
        except ClientError as error:
            if first and not taken:
                raise
            self._failure = error
        return taken

    def unread(self, records: list[Record]) -> dict[TopicPartition, int]:
        """Put back the last records taken, without a new fetch; return the new positions."""
        self.end_run()
        runs: dict[tuple[str, int], list[Record]] = {}
        for record in records:
            runs.setdefault(record[:2], []).append(record)
        positions = {}
        for where, run in runs.items():
            reader = self._readers[TopicPartition(*where)]
            batch, offset = reader.open, run[0].offset
            if batch is None:
                reader.open = OpenBatch.of_records(run, reader.position)
            elif offset >= batch.offsets[0]:
                batch.index = bisect_left(batch.offsets, offset)
            else:
                rest = batch.records(reader.where, len(batch.offsets))
                reader.open = OpenBatch.of_records([*run, *rest], batch.next_offset)
            positions[reader.where] = reader.position = offset
            if reader.active:
                self.worklists.ready[reader] = None
        return positions

    def _next_open(self) -> tuple[PartitionReader, OpenBatch] | None:
        ready = self.worklists.ready
        while ready:
            reader = next(iter(ready))
            if batch := reader.open or self._open_next(reader):
                return reader, batch
        return None

    def _open_next(self, reader: PartitionReader) -> OpenBatch | None:
        """Decode a partition's next batch; return None if the batch has no record to deliver."""
        if not reader.batches:
            self.worklists.ready.pop(reader, None)
        elif columns := self._decode_next(reader):
            self._open(reader, columns)
        return reader.open

    def _open(self, reader: PartitionReader, columns: Columns) -> None:
        reader.open = batch = OpenBatch(columns, reader.position)
        if batch.index == len(batch.offsets):
            reader.finish_batch(batch.next_offset)

    def _decode_next(self, reader: PartitionReader) -> Columns | None:
        """Remove a ready partition's next batch and decode it; None for a control batch."""
        count, header, data, start = reader.batches[0]
        try:
            columns = decode_columns(memoryview(data)[start:][: header.length]) if count else None
        except BatchError as error:
            reader.seek(reader.position)
            problem = f"{reader.where} at offset {reader.position}: {error}"
            reader.error = ProtocolViolationError(problem)
            raise ProtocolViolationError(problem) from error
        reader.batches.popleft()
        reader.buffered_bytes -= header.length
        self.worklists.ready_bytes -= header.length
        if columns is None:
            reader.finish_batch(header.next_offset)
        return columns
