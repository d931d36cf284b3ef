"""The values that callers receive. All immutable; none holds a connection."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Generic, Literal, NamedTuple, Protocol, TypeAlias, TypeVar

if TYPE_CHECKING:
    from streambus_client._waits import Waiting

    K = TypeVar("K", default=bytes | None)
    V = TypeVar("V", default=bytes | None)
    K_co = TypeVar("K_co", covariant=True, default=bytes | None)
    V_co = TypeVar("V_co", covariant=True, default=bytes | None)

    class KeyValueGeneric(Generic[K, V]):
        """The base of a class that is generic in its records' key and value."""

else:  # only type checkers need the defaults
    K, V = TypeVar("K"), TypeVar("V")
    # Python does not enforce a bound. pydantic and msgspec use it for a bare `Record`.
    K_co = TypeVar("K_co", covariant=True, bound=bytes | None)
    V_co = TypeVar("V_co", covariant=True, bound=bytes | None)

    class KeyValueGeneric:
        """Allows subscripts. ``Generic`` would break ``class Events(Generic[T], Consumer)``."""

        __class_getitem__ = classmethod(GenericAlias)


class BytesLike(Protocol):
    """Anything that ``memoryview`` accepts, except a number or a string. Producers copy it."""

    def __buffer__(self, flags: int, /) -> memoryview: ...


Headers = Sequence[tuple[str, bytes | None]] | Mapping[str, bytes | None]
"""Record headers: ordered (name, value) pairs, in which names may repeat; or a dict."""
HeadersLike = Sequence[tuple[str, str | BytesLike | None]] | Mapping[str, str | BytesLike | None]
"""Headers as producers accept them: a ``str`` value is sent as UTF-8."""


class ReadableTopic(Generic[K_co, V_co]):
    """The base class of ``Topic``. It is covariant, so a consumer can read several types."""

    __slots__ = ("_name",)
    _name: str

    @property
    def name(self) -> str:
        """The topic's name."""
        return self._name

    def __str__(self) -> str:
        return self._name


TopicLike: TypeAlias = str | ReadableTopic[Any, Any]
"""A topic's name, or a ``Topic``."""
Topics: TypeAlias = str | ReadableTopic[K, V] | Sequence[str | ReadableTopic[K, V]]
"""A consumer's subscription."""


class TopicPartition(NamedTuple):
    """One partition of one topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        """Format as ``topic[partition]``."""
        return f"{self.topic}[{self.partition}]"


class RecordMetadata(NamedTuple):
    """The position of an acknowledged record.

    Attributes:
        topic: the topic it was sent to.
        partition: the partition that was chosen.
        offset: its offset; -1 with ``acks=0``, which gets no response.
        timestamp_ms: its timestamp, milliseconds since 1970-01-01 UTC. On a topic with
            ``append_time``, it is the broker's time, except with ``acks=0``.
    """

    topic: str
    partition: int
    offset: int
    timestamp_ms: int


class RecordRange(NamedTuple):
    """The position of a run of records that were submitted together.

    Attributes:
        topic: the topic.
        partition: the partition.
        first_offset: the offset of the first record; -1 with ``acks=0``.
        record_count: the number of records, at consecutive offsets.
    """

    topic: str
    partition: int
    first_offset: int
    record_count: int


class Record(NamedTuple, Generic[K_co, V_co]):
    """One consumed record. Key and value are bytes or None, unless a ``Topic`` declares types.

    Attributes:
        topic: the topic that it was read from.
        partition: the partition that it was read from.
        offset: its position in the partition.
        timestamp_ms: milliseconds since 1970-01-01 UTC.
        key: the record's key, or None if it has no key. None differs from an empty key.
        value: the record's value, or None for a tombstone. None differs from an empty value.
        headers: name and value pairs, in the producer's order.
    """

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    key: K_co
    value: V_co
    headers: tuple[tuple[str, bytes | None], ...]

    def header(self, name: str) -> str | None:
        """Return the last header of this name as text; None if it is missing or has no value.

        Raises:
            UnicodeDecodeError: the value is not UTF-8; read binary values from ``headers``.
        """
        value = dict(self.headers).get(name)
        return None if value is None else value.decode()


class RecordColumns(NamedTuple, Generic[K_co, V_co]):
    """A batch of consumed records, stored as columns; all columns have the same length.

    Attributes:
        topic: the topic that they were read from.
        partition: the partition that they were read from.
        offsets: the records' offsets, in ascending order; a range if they are consecutive.
        timestamps_ms: milliseconds since 1970-01-01 UTC.
        keys: each record's key, as in ``Record``.
        values: each record's value, as in ``Record``.
        headers: each record's headers, as in ``Record``, or None if no record has any.
    """

    topic: str
    partition: int
    offsets: Sequence[int]
    timestamps_ms: Sequence[int]
    keys: Sequence[K_co]
    values: Sequence[V_co]
    headers: Sequence[tuple[tuple[str, bytes | None], ...]] | None

    @property
    def record_count(self) -> int:
        """The number of records. ``len`` counts the attributes, as for every named tuple."""
        return len(self.offsets)

    def to_dict(self) -> dict[str, list[object]]:
        """Return a list for each attribute of ``Record``, as data frames take them.

        Each header is a dict with a ``name`` and a ``value``.
        """
        return {
            "topic": [self.topic] * self.record_count,
            "partition": [self.partition] * self.record_count,
            "offset": list(self.offsets),
            "timestamp_ms": list(self.timestamps_ms),
            "key": list(self.keys),
            "value": list(self.values),
            "headers": [
                [{"name": name, "value": value} for name, value in pairs]
                for pairs in self.headers or [()] * self.record_count
            ],
        }

    def records(self) -> Iterator[Record[K_co, V_co]]:
        """Iterate over the batch's records."""
        headers = self.headers or [()] * len(self.values)
        for offset, timestamp_ms, key, value, pairs in zip(
            self.offsets, self.timestamps_ms, self.keys, self.values, headers, strict=True
        ):
            yield Record(self.topic, self.partition, offset, timestamp_ms, key, value, pairs)


def columns_of(records: Sequence[Record[K, V]]) -> RecordColumns[K, V]:
    """Convert one or more records of a partition to columns."""
    topics, partitions, offsets, times_ms, keys, values, pairs = zip(*records, strict=True)
    span = range(offsets[0], offsets[-1] + 1)
    return RecordColumns(
        topics[0],
        partitions[0],
        span if len(span) == len(offsets) else offsets,
        times_ms,
        keys,
        values,
        pairs if any(pairs) else None,
    )


class Timestamp(NamedTuple):
    """A start position: the first record at or after this time.

    Attributes:
        ms: milliseconds since 1970-01-01 UTC.
    """

    ms: int


CircuitState: TypeAlias = Literal["closed", "open", "half_open"]


class BrokerCircuit(NamedTuple):
    """The state of the circuit breaker for a broker that has failed.

    Attributes:
        address: the broker's address, as ``host:port``.
        state: ``closed`` (requests are sent), ``open`` (the broker is skipped), or ``half_open``
            (the next connection is a trial).
        failures: the number of consecutive failures.
        reason: the reason for the last failure.
        retry_in_s: seconds until the next trial; 0 if a trial is allowed now.
    """

    address: str
    state: CircuitState
    failures: int
    reason: str
    retry_in_s: float


@dataclass(frozen=True, slots=True)
class ClientHealth:
    """A client's own view of its brokers' health, computed without sending a request.

    Attributes:
        brokers: the circuit breakers of the brokers that are failing.
        waiting: the operations that are waiting after a failed attempt or a late response, each
            with its reason. The longest wait comes first.
        buffered_bytes: bytes that a producer has submitted and that are not acknowledged yet.
    """

    brokers: tuple[BrokerCircuit, ...]
    waiting: tuple[Waiting, ...]
    buffered_bytes: int = 0

    @property
    def ok(self) -> bool:
        """Whether no broker is failing, and no operation is reported as waiting."""
        return not self.brokers and not self.waiting


def merge_health(one: ClientHealth, other: ClientHealth) -> ClientHealth:
    """Merge the health of two sets of connections, such as those of a transactional producer."""
    brokers = {each.address: each for each in (*other.brokers, *one.brokers)}
    waiting = sorted((*one.waiting, *other.waiting), key=lambda each: -each.since_s)
    buffered_bytes = one.buffered_bytes + other.buffered_bytes
    return ClientHealth(tuple(brokers.values()), tuple(waiting), buffered_bytes)


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Find the classes of `_descriptions`, whose pickles named this module up to 0.10.0."""
        if name[:1].isupper():
            descriptions = import_module("streambus_client._descriptions")
            if hasattr(descriptions, name):
                return getattr(descriptions, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
