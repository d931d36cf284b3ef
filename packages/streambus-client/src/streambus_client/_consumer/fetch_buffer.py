"""Delivers fetched records singly, in lists or as batches, rotating over partitions. Pure.

A batch is opened, and its checksum verified, when its records are taken. Control batches hold no
records: the position advances past them, so that it reaches the end of the log.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import repeat
from operator import length_hint
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client._types import Record, RecordColumns, TopicPartition
from streambus_client.errors import ClientError, ProtocolViolationError
from streambus_protocol import BatchFlags, decode_columns, read_batch_header
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client._consumer.partition_reader import PartitionReader
    from streambus_protocol import Columns

CONTROL = int(BatchFlags.CONTROL)


_MADE_MAX = 200
_make: Any = partial(tuple.__new__, Record)  # twice as fast as the Python-level constructor


class OpenBatch:
    """A decoded batch and the delivery position within it.

    Attributes:
        index: the index of the next record.
        view: the batch's bytes.
    """

    __slots__ = ("_columns", "_made", "_made_from", "_offsets", "_timestamps_ms", "index", "view")

    def __init__(self, columns: Columns, view: memoryview, position: int) -> None:
        self._columns = columns
        self._offsets = columns.offsets
        self._timestamps_ms = columns.timestamps_ms
        self.view = view
        self._made: list[Record] = []
        self._made_from = 0
        self.index = 0
        if position > self._offsets[0]:
            self.index = next(
                (index for index, offset in enumerate(self._offsets) if offset >= position),
                len(self._offsets),
            )

    @property
    def exhausted(self) -> bool:
        return self.index >= len(self._offsets)

    @property
    def position(self) -> int:
        return self._offsets[self.index]

    @property
    def next_offset(self) -> int:
        return self._columns.header.next_offset

    def take_remaining(self, where: TopicPartition) -> RecordColumns:
        """Take all undelivered records."""
        columns, index = self._columns, self.index
        keys: Any = columns.keys
        headers = None
        if columns.flat_headers is not None:
            count = len(self._offsets)
            headers = [columns.headers(number) for number in range(index, count)]
        if index == 0:
            return RecordColumns(
                where.topic,
                where.partition,
                self._offsets,
                self._timestamps_ms,
                keys if keys is not None else [None] * len(self._offsets),
                columns.values,
                headers,
            )
        values = columns.values[index:]
        return RecordColumns(
            where.topic,
            where.partition,
            self._offsets[index:],
            self._timestamps_ms[index:],
            keys[index:] if keys is not None else [None] * len(values),
            values,
            headers,
        )

    def one(self, where: TopicPartition) -> Record:
        """Take the next record."""
        place = self._make_next(where)
        self.index += 1
        return self._made[place]

    def ahead(self, where: TopicPartition) -> list[Record]:
        """Peek at the next records without advancing ``index``."""
        place = self._make_next(where)
        return self._made[place:]

    def _make_next(self, where: TopicPartition) -> int:
        """Ensure that the next record is built; return its index in ``_made``.

        Records are built a few hundred at a time, which is much cheaper and keeps them short-lived.
        """
        index = self.index
        place = index - self._made_from
        if not 0 <= place < len(self._made):
            self._made = self.records(where, _MADE_MAX)
            self._made_from = self.index = index
            return 0
        return place

    def records(self, where: TopicPartition, records_max: int) -> list[Record]:
        """Take up to ``records_max`` records."""
        columns, first = self._columns, self.index
        last = min(first + records_max, len(self._offsets))
        self.index = last
        keys: Any = repeat(None) if columns.keys is None else columns.keys[first:last]
        headers: Any = repeat(())
        if columns.flat_headers is not None:
            headers = [columns.headers(number) for number in range(first, last)]
        fields = zip(
            repeat(where.topic, last - first),
            repeat(where.partition),
            self._offsets[first:last],
            self._timestamps_ms[first:last],
            keys,
            columns.values[first:last],
            headers,
            strict=False,
        )
        return list(map(_make, fields))


class _Run(NamedTuple):
    """Records that the caller iterates over directly, without a call per record.

    Attributes:
        reader: the reader of their partition.
        batch: the batch that holds the records.
        first: the index of the run's first record in the batch.
        records: the run's records; records cut off the end are not delivered.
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
        undo: readers with their positions before the present call. If an exception interrupts the
            call, its records are taken again.
        run: records that are being delivered one by one, if any.
    """

    def __init__(self) -> None:
        self._readers: dict[TopicPartition, PartitionReader] = {}
        self._turn: deque[PartitionReader] = deque()
        self._open: tuple[PartitionReader, int, OpenBatch] | None = None
        self._failure: ClientError | None = None
        self.run: _Run | None = None
        self.undo: list[tuple[PartitionReader, int]] = []

    @property
    def readers(self) -> dict[TopicPartition, PartitionReader]:
        """The assigned partitions."""
        return self._readers

    def raise_failure(self) -> None:
        """Raise, once, an error that needs the caller's decision before reading can continue."""
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def has_records(self) -> bool:
        """Whether records are available."""
        if self._open is not None and self._current() is not None:
            return True
        return any(reader.batches and not reader.paused for reader in self._turn)

    def take_columns(self) -> RecordColumns | None:
        """The next batch, or the rest of one; None if nothing is there.

        Raises:
            ProtocolViolationError: a batch is corrupt; the position does not advance.
        """
        opened = self._next_open()
        if opened is None:
            return None
        reader, batch = opened
        self.undo.append((reader, reader.position))
        self._open = None
        columns = batch.take_remaining(reader.where)
        reader.passed(batch.next_offset)
        return columns

    def take_one(self) -> Record | None:
        """The next record; None if none is there. Its batch is opened once for all of them.

        Raises:
            ProtocolViolationError: a batch is corrupt; the position does not advance.
        """
        opened = self._next_open()
        if opened is None:
            return None
        reader, batch = opened
        self.undo = [(reader, reader.position)]
        record = batch.one(reader.where)
        self._settle(reader, batch)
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
        records = batch.ahead(reader.where)
        iterator = iter(records)
        self.run = _Run(reader, batch, batch.index, records, iterator)
        return iterator

    def end_run(self) -> None:
        """Stop the current run's deliveries, and record the caller's position.

        Every public call does this first. Safe to repeat after an interruption.
        """
        run = self.run
        if run is None:
            return
        reader, batch, first, records, iterator = run
        seen = len(records) - length_hint(iterator)
        del records[seen:]  # the iterator is at its end then, and ``seen`` stays the same
        if self._open is not None and self._open[2] is batch:
            batch.index = first + seen
            self._settle(reader, batch)
        self.run = None

    def _settle(self, reader: PartitionReader, batch: OpenBatch) -> None:
        """Update the position after part of the open batch was delivered."""
        if batch.exhausted:
            reader.passed(batch.next_offset)
            self._open = None
        else:
            reader.position = batch.position

    def take_records(self, records_max: int) -> list[Record]:
        """Take up to ``records_max`` records, from several partitions if necessary.

        Raises:
            ProtocolViolationError: a batch is corrupt; the preceding records were already
                delivered.
        """
        taken: list[Record] = []
        while len(taken) < records_max:
            try:
                opened = self._next_open()
            except ClientError as error:
                if not taken:
                    raise
                self._failure = error
                break
            if opened is None:
                break
            reader, batch = opened
            self.undo.append((reader, reader.position))
            taken += batch.records(reader.where, records_max - len(taken))
            self._settle(reader, batch)
        return taken

    def _current(self) -> tuple[PartitionReader, OpenBatch] | None:
        if self._open is not None:
            reader, generation, batch = self._open
            if reader.generation == generation and self._readers.get(reader.where) is reader:
                return None if reader.paused else (reader, batch)
            self._open = None
        return None

    def _next_open(self) -> tuple[PartitionReader, OpenBatch] | None:
        current = self._current()
        if current is not None:
            return current
        if self._open is not None:
            reader, _, batch = self._open
            self._put_back(reader, batch)
        for _ in range(len(self._turn)):
            reader = self._turn[0]
            while reader.batches and not reader.paused:
                opened = self._open_next(reader)
                if opened is not None:
                    return reader, opened
            self._turn.rotate(-1)
        return None

    def _put_back(self, reader: PartitionReader, batch: OpenBatch) -> None:
        reader.batches.appendleft(batch.view)
        reader.buffered_bytes += len(batch.view)
        self._open = None

    def _open_next(self, reader: PartitionReader) -> OpenBatch | None:
        view = reader.batches[0]
        header = read_batch_header(view)
        if header.flags & CONTROL:
            reader.batches.popleft()
            reader.buffered_bytes -= len(view)
            reader.passed(header.next_offset)
            return None
        try:
            columns = decode_columns(view)
        except BatchError as error:
            reader.begin(reader.position)
            raise ProtocolViolationError(
                f"{reader.where} at offset {reader.position}: {error}"
            ) from error
        reader.batches.popleft()
        reader.buffered_bytes -= len(view)
        batch = OpenBatch(columns, view, reader.position)
        if batch.exhausted:
            reader.passed(batch.next_offset)
            return None
        self._open = (reader, reader.generation, batch)
        return batch
