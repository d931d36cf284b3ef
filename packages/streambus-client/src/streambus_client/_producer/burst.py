"""The lock-free fast path for plain records submitted within the same millisecond.

The lock and the checks of the general path cost several times as much as appending such a record.
So the general path opens a *burst*, a temporary list of records, for a batch that fills quickly.
Any thread can then add the further records of that millisecond to the burst, without a lock.

Rules:
    1. A record is appended to the list atomically, with respect to both threads and signal
       handlers. The record's index in the batch is assigned when the list is merged into the batch.
    2. A burst is first closed and then merged, both under the client's lock. A thread that has
       added a record checks afterwards whether the burst is open. If the burst closed before the
       record was appended, the record is not in the batch, and is resubmitted through the general
       path.
    3. Every unusual record takes the general path.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from streambus_client._arguments import HEADER_ITEM_BYTES, RECORD_OVERHEAD_BYTES
from streambus_client._producer.outcome import Submitted
from streambus_protocol import HEADERS_MAX, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from streambus_client._arguments import FlatHeaders

Future = TypeVar("Future", bound=Submitted)
_FIELDS = 4
"""The number of list items stored per record: its future, value, key and headers."""
BURST_RECORDS = 500
"""The capacity of a fast path buffer (`Burst`), in records of the batch's average size.

The buffer keeps its futures alive, and 700 new objects trigger a garbage collection.
"""
_HEADER_PAIR_BYTES = 2 * HEADER_ITEM_BYTES
_SLOW_PATH = None, 0


class Burst(Generic[Future]):
    """Records for one partition's open batch, submitted within one millisecond.

    Args:
        first: the future of the preceding record, a template for the burst's futures.
        start: the number of records already in the batch.
        until: when the millisecond is over, in seconds of ``clock``.
        clock: returns the monotonic time, in seconds.
        bytes_max: the size limit, which each thread may exceed by one record.
        lock: the client's lock.

    Attributes:
        start: the index in the batch of the burst's first record.
        timestamp_ms: the timestamp of all its records.
    """

    __slots__ = (
        "_bytes_max",
        "_clock",
        "_end",
        "_future_type",
        "_lock",
        "_origin",
        "_records",
        "_room_bytes",
        "_until",
        "start",
        "timestamp_ms",
    )

    def __init__(
        self,
        first: Future,
        *,
        start: int,
        until: float,
        clock: Callable[[], float],
        bytes_max: int,
        lock: AbstractContextManager[Any],
    ) -> None:
        self._future_type = type(first)
        self._origin = first._origin
        _, _, self.timestamp_ms, _ = self._origin
        self.start = start
        self._until = until
        self._clock = clock
        self._bytes_max = self._room_bytes = bytes_max
        self._lock = lock
        self._records: list[Any] = []
        self._end: int | None = None

    def add(self, value: object, key: object, headers: Any) -> Future | None:
        """Add a record and return its future; None if the caller must use the locked path."""
        clock = self._clock
        if type(value) is not bytes or clock() >= self._until:
            return None
        size_bytes, flat = RECORD_OVERHEAD_BYTES + len(value), None
        if key is not None:
            if type(key) is not bytes:
                return None
            size_bytes += len(key)
        if headers:
            flat, headers_bytes = plain_headers(headers)
            if flat is None:
                return None
            size_bytes += headers_bytes
        records, kind = self._records, self._future_type
        if size_bytes > self._room_bytes:
            return None
        self._room_bytes -= size_bytes
        future = kind()
        future._origin = self._origin
        future._index = 0
        records += (future, value, key, flat)
        if self._until > 0.0 or self._added_before_close(future):
            return future
        return None

    def close(self) -> None:
        """Reject further records. Call under the lock; safe to repeat after an interruption."""
        self._until = -math.inf
        if self._end is None:
            self._end = len(self._records)

    def columns(self) -> BurstColumns:
        """Return the buffered records as columns; call only after `close`."""
        taken = self._records[: self._end]
        keys, headers = taken[2::_FIELDS], taken[3::_FIELDS]
        return BurstColumns(
            taken[::_FIELDS],
            taken[1::_FIELDS],
            None if keys.count(None) == len(keys) else keys,
            None if headers.count(None) == len(headers) else headers,
            self._bytes_max - self._room_bytes,
        )

    def _added_before_close(self, future: Future) -> bool:
        with self._lock:
            self.close()
            return any(each is future for each in self._records[: self._end])


def plain_headers(headers: Any) -> tuple[FlatHeaders | None, int]:
    """Validate, flatten and size common headers in one pass; None selects the general path."""
    if type(headers) is not list and type(headers) is not tuple:
        if type(headers) is not dict:
            return _SLOW_PATH
        headers = headers.items()
    if len(headers) > HEADERS_MAX:
        return _SLOW_PATH
    flat: tuple[str | bytes, ...] = ()  # the garbage collector stops tracking such a tuple
    size_bytes = 0
    for pair in headers:
        if type(pair) is not tuple or len(pair) != 2:
            return _SLOW_PATH
        name, value = pair
        if type(name) is not str or not name.isprintable():
            return _SLOW_PATH
        if type(value) is not bytes:
            if type(value) is not str or not value.isascii():
                return _SLOW_PATH
            pair = name, value.encode()
        size_bytes += len(name) + len(value) + _HEADER_PAIR_BYTES
        flat += pair
    return flat, size_bytes


class BurstColumns(NamedTuple):
    """The records of a fast path buffer as columns; a column is None if no record has that field.

    ``size_bytes`` is their estimated size. It may include records that were appended after the
    buffer closed.
    """

    futures: list[Submitted]
    values: list[bytes | None]
    keys: list[bytes | None] | None
    headers: list[FlatHeaders | None] | None
    size_bytes: int


class TopicBursts(Generic[Future]):
    """The lock-free fast path buffers (`Burst`) of a topic with several partitions.

    Args:
        choose: maps a key and the partition count to a partition.
        count: the number of partitions.

    Attributes:
        count: the number of partitions.
        keyless: the current burst for keyless records.
        keyed: the bursts for keyed records, by partition.
    """

    __slots__ = ("_choose", "count", "keyed", "keyless")

    def __init__(self, choose: Callable[[bytes, int], int], count: int) -> None:
        self._choose = choose
        self.count = count
        self.keyless: Burst[Future] | None = None
        self.keyed: dict[int, Burst[Future]] = {}

    def add(self, value: object, key: object, headers: Any) -> Future | None:
        """Add a record and return its future; None if the caller must use the locked path."""
        if key is None:
            burst = self.keyless
        elif type(key) is bytes:
            burst = self.keyed.get(self._choose(key, self.count))
        else:
            return None
        return None if burst is None else burst.add(value, key, headers)
