"""Turns the columns of a decoded batch into records. Pure."""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

from streambus_client._types import Record, RecordColumns

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from streambus_client._types import TopicPartition
    from streambus_protocol import Columns

_CACHED_MAX = 200
_new_tuple: Any = tuple.__new__  # twice as fast as the Python-level constructor
_RECORD, _NO_KEYS, _NO_HEADERS = repeat(Record), repeat(None), repeat(())


def make_records(
    where: TopicPartition,
    offsets: Sequence[int],
    timestamps_ms: Sequence[int],
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes | None],
    flat_headers: Sequence[Any] | None,
) -> Iterator[Record]:
    """Build a record from each row of these columns."""
    rows = zip(
        repeat(where[0]),
        repeat(where[1]),
        offsets,
        timestamps_ms,
        keys or _NO_KEYS,
        values,
        _pair_headers(flat_headers) if flat_headers else _NO_HEADERS,
    )
    return map(_new_tuple, _RECORD, rows)


def _pair_headers(flat_headers: Sequence[Any]) -> list[Any]:
    """Each record's headers as pairs. Consecutive records with equal headers share them."""
    column = []
    previous = None
    pairs: tuple[Any, ...] = ()
    for flat in flat_headers:
        if flat != previous:
            previous, items = flat, iter(flat or ())
            pairs = tuple(zip(items, items))  # noqa: B905 - the decoder has checked the length
        column.append(pairs)
    return column


class OpenBatch:
    """A decoded batch and the delivery position within it.

    Attributes:
        offsets: the offset of each record.
        index: the index of the next record.
        next_offset: the offset that follows the batch.
    """

    __slots__ = (
        "_cached",
        "_cached_from",
        "_columns",
        "_timestamps_ms",
        "index",
        "next_offset",
        "offsets",
    )

    def __init__(self, columns: Columns, position: int) -> None:
        self._columns = columns.values, columns.keys, columns.flat_headers
        self._timestamps_ms = columns.timestamps_ms
        self._cached: list[Record] = []
        self._cached_from = 0
        self.offsets = offsets = columns.offsets
        self.next_offset = columns.header.next_offset
        self.index = bisect_left(offsets, position) if position > offsets[0] else 0

    @classmethod
    def of_records(cls, records: list[Record], next_offset: int) -> OpenBatch:
        """Build a batch from records that are put back; ``next_offset`` follows them."""
        batch = cls.__new__(cls)
        columns: Any = list(zip(*records, strict=True))
        _, _, batch.offsets, batch._timestamps_ms, keys, values, headers = columns
        flat: Any = [tuple(chain(*pairs)) for pairs in headers] if any(headers) else None
        batch._columns = values, keys, flat
        batch._cached, batch._cached_from = [], 0
        batch.index, batch.next_offset = 0, next_offset
        return batch

    def take_remaining(self, where: TopicPartition, end: int) -> RecordColumns:
        """Take all undelivered records below the offset ``end``."""
        values, keys, flat_headers = self._columns
        columns: list[Any] = [
            self.offsets,
            self._timestamps_ms,
            keys or [None] * len(values),
            values,
            flat_headers and _pair_headers(flat_headers),
        ]
        stop = len(values) if end >= self.next_offset else bisect_left(self.offsets, end)
        if self.index or stop < len(values):
            columns = [column and column[self.index : stop] for column in columns]
        self.index = stop
        return RecordColumns(*where, *columns)

    def take_one(self, where: TopicPartition) -> Record:
        """Take the next record."""
        cache_index = self._fill_cache(where)
        self.index += 1
        return self._cached[cache_index]

    def peek(self, where: TopicPartition) -> list[Record]:
        """Peek at the next records without advancing ``index``."""
        cache_index = self._fill_cache(where)
        return self._cached[cache_index:]

    def _fill_cache(self, where: TopicPartition) -> int:
        """Ensure that the next record is built; return its index in ``_cached``.

        Records are built a few hundred at a time, which is much cheaper and keeps them short-lived.
        """
        index = self.index
        cache_index = index - self._cached_from
        if not 0 <= cache_index < len(self._cached):
            self._cached = list(self.records(where, _CACHED_MAX))
            self._cached_from = self.index = index
            return 0
        return cache_index

    def records(self, where: TopicPartition, records_max: int) -> Iterator[Record]:
        """Take up to ``records_max`` records."""
        values, keys, flat_headers = self._columns
        part = slice(self.index, min(self.index + records_max, len(values)))
        self.index = part.stop
        return make_records(
            where,
            self.offsets[part],
            self._timestamps_ms[part],
            keys and keys[part],
            values[part],
            flat_headers and flat_headers[part],
        )
