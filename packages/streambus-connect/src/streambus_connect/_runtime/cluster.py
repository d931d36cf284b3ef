"""Opens the clients of a connector."""

from __future__ import annotations

import math
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_client.errors import NotAllowedError, TopicNotFoundError

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from streambus_client import Record, RecordColumns, Security, TopicDescription

_READ_TIMEOUT_S = 90
"""Longer than the default transaction timeout, for which an open transaction can block a read."""
_CATCH_UP_IDLE_S = 2
"""Longer than a round trip. It passes in full only if the unread offsets have no record."""
_AT_STABLE_END = ("at end", "started at end", "empty", "open transaction")


@dataclass(frozen=True, slots=True)
class Cluster:
    """How to reach the brokers. The caller closes each client."""

    brokers: str
    security: Security | None = None
    timeout_s: float = 30
    client_id: str = "streambus-connect"

    def _shared(self) -> dict[str, Any]:
        return {
            "client_id": self.client_id,
            "security": self.security,
            "request_timeout_ms": self.timeout_s * 1000,
        }

    def admin(self) -> Admin:
        """Open an admin client."""
        return Admin(self.brokers, **self._shared())

    def producer(self, **options: Any) -> Producer:
        """Open a producer."""
        timeout_ms = self.timeout_s * 1000
        return Producer(self.brokers, delivery_timeout_ms=timeout_ms, **self._shared(), **options)

    def consumer(self, *topics: str, **options: Any) -> Consumer:
        """Open a consumer that starts at the earliest offset."""
        return Consumer(self.brokers, topics or None, start="earliest", **self._shared(), **options)

    def read(self, ranges: dict[TopicPartition, range], **options: Any) -> Generator[RecordColumns]:
        """Read ranges of offsets: by default their committed records, once transactions end."""
        if ends := _ends(ranges):
            with self._reader(ranges, **options) as consumer:
                yield from consumer.batches(_READ_TIMEOUT_S, until=ends)

    def read_compacted(
        self, ranges: dict[TopicPartition, range], *, extra_records_min: float = math.inf
    ) -> Generator[RecordColumns]:
        """Like `read`, but continue to the end that the last fetch reports, to get every key.

        A record after a range can replace one within it, which compaction then removes.
        A reader that writers can outrun passes `extra_records_min`. It then reads at most as many
        records after the ranges as within them, or that number if it is larger.
        """
        if ends := _ends(ranges):
            with self._reader(ranges) as consumer:
                record_count = 0
                for batch in consumer.batches(_READ_TIMEOUT_S, until=ends):
                    yield batch
                    record_count += batch.record_count
                remaining = max(record_count, extra_records_min)
                for batch in _read_to_stable_end(consumer):
                    yield batch
                    remaining -= batch.record_count
                    if remaining <= 0:
                        return

    @contextmanager
    def _reader(self, ranges: dict[TopicPartition, range], **options: Any) -> Iterator[Consumer]:
        """Open a consumer at the starts of the ranges that are not empty."""
        starts = {where: offsets.start for where, offsets in ranges.items() if offsets}
        with self.consumer(out_of_range="earliest", prefetch_bytes_max=0, **options) as consumer:
            consumer.assign(starts)
            for where, start in starts.items():
                consumer.seek(*where, start)
            yield consumer

    def last_records(self, admin: Admin, topic: str) -> list[Record]:
        """The last record of each partition that ends with one, or with its commit marker."""
        ends = {where: offsets[-2:] for where, offsets in retained_offsets(admin, topic).items()}
        last = {each.partition: each for batch in self.read(ends) for each in batch.records()}
        return list(last.values())


def _ends(ranges: dict[TopicPartition, range]) -> dict[TopicPartition, int]:
    return {where: offsets.stop for where, offsets in ranges.items() if offsets}


def _next_ends(consumer: Consumer) -> dict[TopicPartition, int]:
    """For each partition whose last fetch has reported more, the end of its next offset.

    Its own end would include open transactions, which compaction does not pass.
    """
    ends = {}
    for each in consumer.health().positions:
        position = each.position or 0
        if position < (each.end or 0) and each.obstacle not in _AT_STABLE_END:
            ends[TopicPartition(each.topic, each.partition)] = position + 1
    return ends


def _read_to_stable_end(consumer: Consumer) -> Iterator[RecordColumns]:
    yield from _catch_up(consumer)
    while ends := _next_ends(consumer):
        yield from consumer.batches(_READ_TIMEOUT_S, until=ends)
        yield from _catch_up(consumer)


def _catch_up(consumer: Consumer) -> Iterator[RecordColumns]:
    """Read whole fetches. A read up to an offset drops the rest, so a writer could outrun it."""
    if _next_ends(consumer):
        for batch in consumer.batches(_CATCH_UP_IDLE_S):
            yield batch
            if not _next_ends(consumer):
                return


def retained_offsets(admin: Admin, *topics: str) -> dict[TopicPartition, range]:
    """The offsets of each partition, including those of open transactions."""
    return {
        TopicPartition(topic, each.partition): range(each.earliest, each.latest)
        for topic in topics
        for each in admin.offsets(topic)
    }


def available_offsets(admin: Admin, *topics: str) -> dict[TopicPartition, range | None]:
    """Like `retained_offsets`, but an unavailable partition has None instead of being awaited."""
    try:
        return {
            TopicPartition(topic, each.partition): (
                None if each.latest < 0 else range(each.earliest, each.latest)
            )
            for topic in topics
            for each in admin.describe_topic(topic).partitions
        }
    except NotAllowedError:  # an ACL may deny the topic's settings
        return dict(retained_offsets(admin, *topics))


def ensure_topic(admin: Admin, name: str, **options: Any) -> TopicDescription:
    """Describe a topic. Only a missing topic needs the permission to create it."""
    try:
        return admin.describe_topic(name)
    except TopicNotFoundError:
        admin.create_topic(name, if_not_exists=True, **options)
        return admin.describe_topic(name)
