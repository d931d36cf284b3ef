"""A fetched batch that was decoded, and how far it was handed out."""

from __future__ import annotations

from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any

from streambus_client._types import Record, RecordColumns, TopicPartition

if TYPE_CHECKING:
    from streambus_protocol import Columns


_MADE_MAX = 200
_make: Any = partial(tuple.__new__, Record)  # half the time of the constructor, which is Python


class OpenBatch:
    """A decoded batch and how far it was handed out.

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

    def rest(self, where: TopicPartition) -> RecordColumns:
        """All that was not handed out."""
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
        """The next one."""
        place = self._make_next(where)
        self.index += 1
        return self._made[place]

    def ahead(self, where: TopicPartition) -> list[Record]:
        """The next ones, which are not handed out yet; ``index`` stays where it is."""
        place = self._make_next(where)
        return self._made[place:]

    def _make_next(self, where: TopicPartition) -> int:
        """See that the next record is made; returns its place in ``_made``.

        Some hundred are made at once, which costs a fraction, and they are soon garbage.
        """
        index = self.index
        place = index - self._made_from
        if not 0 <= place < len(self._made):
            self._made = self.records(where, _MADE_MAX)
            self._made_from = self.index = index
            return 0
        return place

    def records(self, where: TopicPartition, records_max: int) -> list[Record]:
        """The next ones, ``records_max`` at most."""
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
