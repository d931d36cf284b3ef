"""Reads a fixed range of a topic as Arrow record batches, any number of times.

An Arrow stream announces its schema first, but the last record may still add a field. So a first
pass infers the schema from every record. It keeps its first batches, up to `CACHE_BYTES_MAX`. Each
stream replays those, and fetches the rest again. No connection stays open between streams.
"""

from __future__ import annotations

import copy
import logging
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from streambus_client._codecs.topic import Nullable, Topic
from streambus_client._consumer.bounded_read import BoundedRead, deleted_error
from streambus_client._frames.columns import adapt, chunks_of
from streambus_client._frames.json_values import parse_many
from streambus_client._frames.shapes import MIXED
from streambus_client._typed.decoder import Decoder
from streambus_client._types import TopicPartition
from streambus_client.errors import ClientError, RequestTimedOutError
from streambus_client.runtime.clocks import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from streambus_client._blocking._consumer import Consumer
    from streambus_client._consumer.bounded_read import Until
    from streambus_client._frames.columns import Chunk
    from streambus_client._frames.converter import Converter
    from streambus_client._types import Record

_log = logging.getLogger("streambus_client")

CACHE_BYTES_MAX = 128 * 1024 * 1024
_PARSERS_MAX = 4
"""One thread fetches about as fast as this many threads parse."""


class Scan:
    """Fixes the range and the schema when it is constructed.

    Args:
        connect: opens a consumer of the topic's bytes, at the start of the range.
        topic: the topic.
        until: the end of the range.
        converter: the topic's converter.
        timeout_s: how long to wait without progress.

    Attributes:
        schema: the Arrow schema of every batch.
    """

    def __init__(
        self,
        connect: Callable[..., Consumer],
        topic: str | Topic[Any, Any],
        until: Until,
        converter: Converter,
        timeout_s: float,
    ) -> None:
        self._connect = connect
        self._converter = converter
        self._timeout_s = timeout_s
        self._decoder = Decoder()
        if isinstance(topic, Topic):  # every column is nullable
            key, value = Nullable(topic._key), Nullable(topic._value)
            self._decoder.add([Topic(topic.name, key=key, value=value)])
        with self._open() as consumer:
            read = BoundedRead(consumer._core, until, timeout_s)
            consumer._run(read.resolve(consumer._deadline()))
            self._ends, self._topic_ids = read.ends, read.topic_ids
            self._starts = self._positions(consumer)  # of the records that are not cached
        self._range_starts = self._starts.copy()
        self._cache: list[Any] = []
        first = self._infer() if converter.needs_inference() else []
        self.schema = converter.finish()
        if converter.rounded_columns:
            _log.warning(
                "float64 rounds the digits of numbers in the columns %s, and perhaps in others; "
                "read with exact=True to keep the digits, or exact=False to accept that",
                converter.rounded_columns,
            )
        self._text_columns = converter.unmarked_text_columns()  # emptied by the warning
        size_bytes = 0
        for batch, next_offsets in first:
            adapted = adapt(batch, self.schema)
            if adapted is None or (size_bytes := size_bytes + adapted.nbytes) > CACHE_BYTES_MAX:
                break
            self._cache.append(adapted)
            self._starts |= next_offsets

    def _open(self, **options: Any) -> Consumer:
        consumer = self._connect(**options)
        consumer._session.auto_create_topics = False
        return consumer

    def _positions(self, consumer: Consumer) -> dict[TopicPartition, int]:
        positions = consumer.positions()
        for topic, topic_id in self._topic_ids.items():
            if consumer._session.cluster.topic_id(topic) != topic_id:
                raise deleted_error(topic)
        if unknown := self._ends.keys() - positions.keys():
            raise RequestTimedOutError(f"the leader of {min(unknown)} did not report its offsets")
        return positions

    def _infer(self) -> list[tuple[Any, dict[TopicPartition, int]]]:
        """Convert every record; return the first batches, each with the offsets that follow it."""
        first, size_bytes = [], 0
        with closing(self._convert(self._converter)) as converted:
            for chunk, batch in converted:
                size_bytes += batch.get_total_buffer_size()
                if size_bytes <= CACHE_BYTES_MAX:
                    after = {
                        TopicPartition(*each[:2]): each.offsets[-1] + 1 for each in chunk.batches
                    }
                    first.append((batch, after))
        if self._converter.value is MIXED:
            return []  # earlier batches may still have a column for each field
        if first and size_bytes <= CACHE_BYTES_MAX:
            first[-1][1].update(self._ends)
        return first

    def batches(self) -> Iterator[Any]:
        """Yield the whole range."""
        if columns := self._text_columns:
            self._text_columns = []
            _log.warning(
                "the columns %s hold JSON text, which write_topic would write as strings; "
                "read with exact=True to keep their types, or exact=False to accept that",
                columns,
            )
        yield from self._cache
        with closing(self._convert(copy.copy(self._converter))) as converted:
            for _, batch in converted:
                yield batch

    def for_copy(self) -> tuple[Any, Iterator[Any]]:
        """Return the schema and the batches for ``write_topic``: with an outline in every row."""
        if (converter := self._converter.with_all_outlines()) is None:
            return self.schema, self.batches()
        scan = copy.copy(self)
        scan._converter, scan._cache, scan._starts = converter, [], self._range_starts
        scan._text_columns = []
        if not scan._is_stored():  # the cache may be the only copy now
            _log.warning(
                "the records cannot be fetched again, so missing fields are copied as nulls"
            )
            return self.schema, self.batches()
        return converter.finish(), scan.batches()

    def _is_stored(self) -> bool:
        """Whether the brokers still have the start of the range."""
        try:
            with self._open(start="earliest") as consumer:
                earliest = self._positions(consumer)
        except ClientError:
            return False
        return all(earliest[where] <= self._starts[where] for where in self._ends)

    def _convert(self, converter: Converter) -> Generator[tuple[Chunk, Any]]:
        """Fetch and convert the records that are not cached. Threads parse JSON meanwhile."""
        ends = {where: end for where, end in self._ends.items() if self._starts[where] < end}
        if not ends:
            return
        threads = min(pa.cpu_count(), _PARSERS_MAX)
        parsing: deque[tuple[Chunk, Future[Any] | None]] = deque()
        with self._open() as consumer, ThreadPoolExecutor(threads, "streambus-json") as pool:
            decode = partial(self._decode, consumer)

            def drain(left: int) -> Iterator[tuple[Chunk, Any]]:
                while len(parsing) > left:
                    chunk, future = parsing.popleft()
                    parsed = None if future is None else future.result()
                    yield chunk, converter.convert(chunk, parsed, decode)

            self._positions(consumer)
            for where in ends:
                consumer.seek(*where, self._starts[where])
            for chunk in chunks_of(consumer.batches(self._timeout_s, until=ends)):
                shape = converter.json_shape(chunk)
                future = None
                if shape is not None:
                    exact = converter.keeps_digits or converter.looks_for_rounding()
                    future = pool.submit(parse_many, chunk.values, shape, exact=exact)
                parsing.append((chunk, future))
                yield from drain(threads + 1)
            yield from drain(0)

    def _decode(self, consumer: Consumer, record: Record) -> Record[Any, Any]:
        deadline = monotonic() + self._timeout_s
        while isinstance(decoded := self._decoder.decode(record), int):
            if monotonic() >= deadline:
                raise RequestTimedOutError(f"the registry did not return schema {decoded}")
            consumer._run(self._decoder.fetch(consumer._session, decoded, record))
        return decoded
