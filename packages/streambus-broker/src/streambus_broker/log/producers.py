"""A partition's producer state, which keeps retries from duplicating or reordering records.

A producer numbers its records for each partition (31 bits, wrapping to 0). The next batch must
begin where the last one ended. A repetition of one of the last five batches is a duplicate: the
response names the offset that the batch has already. Any other batch is refused. The error code
says whether it may be in the log:

- ``OUT_OF_ORDER_SEQUENCE``: the batch is not in the log. A batch before it is missing, or it
  overlaps another.
- ``DUPLICATE_SEQUENCE``: the batch is in the log, but its offset is no longer known.
- ``UNKNOWN_PRODUCER_ID``: the outcome is unknown; the producer's state was evicted or expired, or
  the producer never wrote here.
- ``INVALID_PRODUCER_EPOCH``: the outcome is unknown; a newer epoch of this id has written since.

The producer state is derived from the batch headers in the log, and from the compaction mark for
batches that were removed. So followers have the same state, and a new leader or a restarted broker
needs only its own replica.

Memory is bounded. A partition evicts its longest-idle producers when it exceeds its own limit, or
when all partitions together exceed the broker's limit. An evicted producer continues with a new
epoch. Only a batch that is in flight during the eviction fails.

Source: KIP-98, KIP-360.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.errors import RefusedError
from streambus_protocol import KAFKA_MAGIC, ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from streambus_protocol import BatchHeader

BATCHES_RETAINED = 5  # as in Kafka: the most batches that a producer may have in flight
SEQUENCE_MASK = 2**31 - 1
_EXPIRY_INTERVAL_S_MAX = 60.0
_new_tuple = tuple.__new__  # bypasses the NamedTuple constructor's extra call
_EVICTED_SHARE = 8  # evict 1/8 of the producers at once, so that scans are rare


class SequenceError(RefusedError):
    """A producer's batch is out of sequence; the log is unchanged."""


class AppendedBatch(NamedTuple):
    """A batch that is in the log."""

    base_sequence: int
    last_sequence: int
    base_offset: int
    last_offset: int


class ProducerLimits:
    """Limits on the number of tracked producers, shared by all partitions of a broker.

    Attributes:
        partition_max: The limit per partition.
        broker_max: The limit across partitions; each partition may exceed it by one producer.
        count: The current total across partitions.
    """

    __slots__ = ("broker_max", "count", "partition_max")

    def __init__(self, partition_max: int = 2_000, broker_max: int = 100_000) -> None:
        self.partition_max = partition_max
        self.broker_max = broker_max
        self.count = 0


class ProducerExpiry:
    """Schedules the checks that expire idle producers.

    Args:
        idle_ms_max: How long a producer may write nothing, milliseconds.
        now_s: The time, seconds.
    """

    __slots__ = ("_interval_s", "_next_s", "_rounds_max")

    def __init__(self, idle_ms_max: int, now_s: float) -> None:
        self._interval_s = min(_EXPIRY_INTERVAL_S_MAX, idle_ms_max / 1000)
        self._rounds_max = max(1, round(idle_ms_max / 1000 / self._interval_s))
        self._next_s = now_s + self._interval_s

    def due(self, now_s: float) -> int:
        """Return after how many checks without a write a producer expires; 0 if no check is due.

        The result is the argument for `ProducerStates.expire`.
        """
        if now_s < self._next_s:
            return 0
        self._next_s = now_s + self._interval_s
        return self._rounds_max


class _Producer:
    """The state of one producer.

    Attributes:
        epoch: Its newest epoch.
        next_sequence: The first sequence number of its next batch in that epoch.
        batches: The producer's most recent batches, oldest first.
        last_offset: The offset of its newest batch; a low offset means that it has long been idle.
        idle_rounds: The number of `ProducerStates.expire` rounds since its last write.
    """

    __slots__ = ("batches", "epoch", "idle_rounds", "last_offset", "next_sequence")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.next_sequence = 0
        self.batches: list[AppendedBatch] = []
        self.last_offset = -1
        self.idle_rounds = 0


def last_sequence(header: BatchHeader) -> int:
    """The sequence number of a batch's last record, even if compaction has removed the record."""
    return (header.base_sequence + header.last_offset_delta) & SEQUENCE_MASK


class ProducerStates:
    """The producer state of one partition.

    Args:
        limits: Shared by all partitions of a broker; if omitted, this partition gets its own
            limits.

    Attributes:
        kept: The ids of open transactions, which are never evicted.
    """

    __slots__ = ("_limits", "_producers", "kept")

    def __init__(self, limits: ProducerLimits | None = None) -> None:
        self.kept: Container[int] = ()
        self._limits = limits or ProducerLimits()
        self._producers: dict[int, _Producer] = {}

    def __len__(self) -> int:
        return len(self._producers)

    @property
    def last_offset(self) -> int:
        """The offset of the newest known batch of any producer; -1 for none."""
        return max((each.last_offset for each in self._producers.values()), default=-1)

    def epoch_of(self, producer_id: int) -> int:
        """The epoch of a producer's last batch; -1 for an unknown producer."""
        producer = self._producers.get(producer_id)
        return -1 if producer is None else producer.epoch

    def last_batches(self) -> Iterator[tuple[int, int, AppendedBatch]]:
        """Id, epoch and last batch of each producer."""
        for producer_id, producer in self._producers.items():
            yield producer_id, producer.epoch, producer.batches[-1]

    def check(self, header: BatchHeader) -> AppendedBatch | None:
        """Validate the epoch and sequence number of an idempotent producer's batch.

        Returns:
            None if the batch may be appended, or the original batch if this is a duplicate.

        Raises:
            SequenceError: The batch is refused; the error code gives the reason.
        """
        producer = self._producers.get(header.producer_id)
        base = header.base_sequence
        if (
            producer is not None
            and base == producer.next_sequence
            and header.producer_epoch == producer.epoch
            and base >= 0
        ):
            return None
        return _validate(producer, header)

    def record_append(self, header: BatchHeader, base_offset: int) -> None:
        """Record a batch that is in the log, also during recovery and replication."""
        if header.producer_id < 0:
            return
        producer = self._producers.get(header.producer_id)
        if producer is None or header.producer_epoch > producer.epoch:
            producer = self._add_producer(header.producer_id, header.producer_epoch)
        last_offset = base_offset + header.last_offset_delta
        last = (header.base_sequence + header.last_offset_delta) & SEQUENCE_MASK
        batches = producer.batches
        if len(batches) >= BATCHES_RETAINED:
            del batches[0]
        batch = header.base_sequence, last, base_offset, last_offset
        batches.append(_new_tuple(AppendedBatch, batch))
        producer.next_sequence = (last + 1) & SEQUENCE_MASK
        producer.last_offset = last_offset
        producer.idle_rounds = 0

    def _add_producer(self, producer_id: int, epoch: int) -> _Producer:
        limits, producers = self._limits, self._producers
        if producer_id not in producers:
            limits.count += 1
            if len(producers) >= limits.partition_max or limits.count > limits.broker_max:
                self._evict()
        producer = producers[producer_id] = _Producer(epoch)
        return producer

    def _evict(self) -> None:
        """Evict the producers that have been idle longest."""
        count = 1 + len(self._producers) // _EVICTED_SHARE
        oldest = sorted(
            (each for each in self._producers if each not in self.kept),
            key=lambda each: self._producers[each].last_offset,
        )
        for producer_id in oldest[:count]:
            self._remove(producer_id)

    def discard(self, producer_id: int) -> None:
        """Record that a producer id will not be used again."""
        if producer_id in self._producers:
            self._remove(producer_id)

    def _remove(self, producer_id: int) -> None:
        del self._producers[producer_id]
        self._limits.count -= 1

    def expire(self, rounds_max: int) -> int:
        """Expire producers with no write in the last ``rounds_max`` calls; return their count.

        Call this at regular intervals. Expiry then depends on neither a clock nor the producers'
        timestamps.
        """
        expired_ids = []
        for producer_id, producer in self._producers.items():
            producer.idle_rounds += 1
            if producer.idle_rounds > rounds_max and producer_id not in self.kept:
                expired_ids.append(producer_id)
        for producer_id in expired_ids:
            self._remove(producer_id)
        return len(expired_ids)

    def clear(self) -> None:
        """Forget all producers, because the log is reloaded or dropped."""
        self._limits.count -= len(self._producers)
        self._producers.clear()

    def encode(self, next_offset: int) -> bytes:
        """Encode the state, with the offset up to which it is valid."""
        rows = [
            [number, one.epoch, one.idle_rounds, one.batches]
            for number, one in self._producers.items()
        ]
        packed: bytes = msgpack.packb([next_offset, rows])
        return packed

    def encode_before(self, offset: int) -> bytes:
        """Encode the state of the batches before ``offset``, for `load_before`."""
        rows = [
            [number, one.epoch, one.idle_rounds, batches]
            for number, one in self._producers.items()
            if (batches := [each for each in one.batches if each.base_offset < offset])
        ]
        packed: bytes = msgpack.packb([offset, rows])
        return packed

    def load_before(self, data: bytes) -> None:
        """Replace the state of the batches before an offset with the output of `encode_before`.

        The state of later batches is kept.

        Raises:
            ValueError: The data is not a producer snapshot; the state is unchanged.
        """
        earlier = ProducerStates(ProducerLimits(sys.maxsize, sys.maxsize))
        offset = earlier.load(data)
        for number, one in list(self._producers.items()):
            if one.last_offset < offset:
                self._remove(number)
            else:
                one.batches = [each for each in one.batches if each.base_offset >= offset]
        for number, old in earlier._producers.items():
            producer = self._producers.get(number)
            if producer is None:
                self._producers[number] = old
                self._limits.count += 1
            elif producer.epoch == old.epoch:
                producer.batches = (old.batches + producer.batches)[-BATCHES_RETAINED:]
        limits = self._limits
        if len(self._producers) > limits.partition_max or limits.count > limits.broker_max:
            self._evict()

    def load(self, data: bytes | memoryview) -> int:
        """Load the output of `encode`; return the offset up to which the state is valid.

        Raises:
            ValueError: The data is not a producer snapshot; the state is empty.
        """
        self.clear()
        try:
            next_offset, rows = msgpack.unpackb(data)
            for number, epoch, idle_rounds, batches in rows:
                producer = self._add_producer(number, epoch)
                producer.idle_rounds = idle_rounds
                producer.batches.extend(AppendedBatch(*batch) for batch in batches)
                producer.next_sequence = (producer.batches[-1].last_sequence + 1) & SEQUENCE_MASK
                producer.last_offset = producer.batches[-1].last_offset
        except (TypeError, ValueError, IndexError, msgpack.UnpackException) as exc:
            self.clear()
            raise ValueError(f"not a producer snapshot: {exc}") from exc
        return int(next_offset)


def _validate(producer: _Producer | None, header: BatchHeader) -> AppendedBatch | None:
    """Validate a batch that does not directly follow its producer's previous batch."""
    producer_id, epoch, base = header.producer_id, header.producer_epoch, header.base_sequence
    if base < 0 or epoch < 0 or producer_id < 0:
        raise SequenceError(
            ErrorCode.INVALID_REQUEST,
            f"a batch of producer {producer_id}, epoch {epoch}, sequence number {base}:"
            " none of them may be negative",
        )
    if producer is None:
        if base and header.magic != KAFKA_MAGIC:  # Kafka clients expect to continue (KAFKA-5793)
            raise SequenceError(
                ErrorCode.UNKNOWN_PRODUCER_ID,
                f"producer {producer_id} begins with sequence number {base}, not 0",
            )
        return None
    if epoch < producer.epoch:
        raise SequenceError(
            ErrorCode.INVALID_PRODUCER_EPOCH,
            f"producer {producer_id} sent epoch {epoch}, but its current epoch is {producer.epoch}",
        )
    expected = producer.next_sequence
    if epoch > producer.epoch:
        if not base:
            return None
        expected = 0
    else:
        last = last_sequence(header)
        for batch in producer.batches:
            if batch.base_sequence == base and batch.last_sequence == last:
                return batch
        behind = (producer.batches[0].base_sequence - last) & SEQUENCE_MASK
        # A Kafka producer's first sequence here may be above 0, so earlier batches may be missing
        # from the log.
        if 0 < behind <= SEQUENCE_MASK // 2 and header.magic != KAFKA_MAGIC:
            raise SequenceError(
                ErrorCode.DUPLICATE_SEQUENCE,
                f"producer {producer_id} sent sequence number {base} again; expected {expected}",
            )
    raise SequenceError(
        ErrorCode.OUT_OF_ORDER_SEQUENCE,
        f"producer {producer_id} sent sequence number {base}; expected {expected}",
    )
