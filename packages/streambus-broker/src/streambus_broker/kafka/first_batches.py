"""Keeps a producer's second batch from overtaking its refused first batch. Pure.

A partition accepts any sequence number from a Kafka producer that it does not know, because it may
have forgotten the producer. However, a producer may have five batches in flight. If its first batch
is rejected temporarily, for example during an election, the second must not be appended before the
first is retried.

Source: KAFKA-14359 (first batch overtaken), KIP-890 (each transaction starts at sequence 0).
"""

from __future__ import annotations

from streambus_protocol import NamedTuple

_PENDING_MAX = 10_000


class ProducerPartition(NamedTuple):
    """The batches of one producer epoch for one partition."""

    topic: str
    partition: int
    producer_id: int
    epoch: int


class PendingFirstBatches:
    """Tracks, per producer epoch and partition, first batches received but not acknowledged."""

    def __init__(self) -> None:
        self._streams: dict[ProducerPartition, None] = {}

    def __contains__(self, stream: ProducerPartition) -> bool:
        return stream in self._streams

    def add(self, stream: ProducerPartition) -> None:
        """Record the arrival of a batch with sequence number 0; if full, evict the oldest entry."""
        self._streams[stream] = None
        if len(self._streams) > _PENDING_MAX:
            del self._streams[next(iter(self._streams))]

    def discard(self, stream: ProducerPartition) -> None:
        """Record that the first batch is in the log."""
        self._streams.pop(stream, None)
