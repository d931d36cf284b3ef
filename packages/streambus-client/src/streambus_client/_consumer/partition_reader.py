"""One partition that a consumer reads: its position and its prefetched batches. Pure."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_client._backoff import Backoff
    from streambus_client._consumer.read_replica import ReadReplica
    from streambus_client._options import Start
    from streambus_client._types import TopicPartition


class PartitionReader:
    """One assigned partition.

    Attributes:
        start: where to begin; None once there is a position.
        position: offset of the next record for the caller.
        fetch_offset: the offset at which the next request starts.
        leader_epoch: the epoch in which a broker last accepted the fetch offset; -1 for none.
        generation: see rule 3 of ``_consumer.fetcher``.
        paused: whether fetching and delivery are suspended.
        high_watermark: offset after the last readable record, as last reported; -1 if unknown.
        blocked_until: the earliest time to fetch again after a failure, in seconds.
        place: the replica to fetch from.
        topic_id: the id of the topic that the position belongs to; empty while it is not known.
        suspected: an out-of-range offset, kept while metadata shows whether the topic was
            re-created.
    """

    __slots__ = (
        "backoff",
        "batches",
        "blocked_until",
        "buffered_bytes",
        "fetch_offset",
        "generation",
        "high_watermark",
        "leader_epoch",
        "paused",
        "place",
        "position",
        "start",
        "suspected",
        "topic_id",
        "under_way",
        "where",
    )

    def __init__(
        self, where: TopicPartition, start: Start, backoff: Backoff, place: ReadReplica
    ) -> None:
        self.where = where
        self.start: Start | None = start
        self.position = -1
        self.fetch_offset = -1
        self.generation = 0
        self.leader_epoch = -1
        self.paused = False
        self.high_watermark = -1
        self.blocked_until = 0.0
        self.under_way = False
        self.buffered_bytes = 0
        self.batches: deque[memoryview] = deque()
        self.backoff = backoff
        self.place = place
        self.topic_id = b""
        self.suspected = -1

    def begin(self, offset: int) -> None:
        """Continue reading from ``offset``; prefetched batches are dropped."""
        self._drop()
        self.start = None
        self.position = self.fetch_offset = offset

    def go_back(self, offset: int) -> None:
        """As `begin`, for an offset that was read in the same log."""
        leader_epoch = self.leader_epoch
        self.begin(offset)
        self.leader_epoch = leader_epoch

    def begin_at(self, start: Start) -> None:
        """Continue from a start position that is not yet resolved to an offset."""
        self._drop()
        self.start = start

    def passed(self, offset: int) -> None:
        """Advance to an offset; all earlier records must be delivered or skipped.

        The broker may have omitted records after the last batch.
        """
        self.position = offset if self.batches else self.fetch_offset

    def _drop(self) -> None:
        self.generation += 1
        self.leader_epoch = -1
        self.under_way = False
        self.batches.clear()
        self.buffered_bytes = 0
        self.blocked_until = 0.0
