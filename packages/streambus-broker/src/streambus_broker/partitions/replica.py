"""One partition on this broker: its log, and this broker's current role for it.

A replica leads, follows, or is idle. It is idle while its broker is not registered, or the
partition has no leader. Requests wait here for their records to be committed. When leadership ends,
all of them are notified.
"""

from __future__ import annotations

import asyncio
import itertools
from bisect import bisect_left, insort
from typing import TYPE_CHECKING

from streambus_broker.partitions.leader import LeaderReplication
from streambus_broker.partitions.refusals import RecentRefusal

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.partitions.marker_linger import MarkerLinger
    from streambus_broker.partitions.replica_log import ReplicaLog

NO_BROKER = -1
_next_number = itertools.count().__next__
CommitWaiter = tuple[int, int, "Callable[[str | None], None]"]
"""A request that waits for a commit: the end offset, a serial number, and the callback.

The callback receives None on commit, or the reason why the outcome is unknown here.
"""


class Replica:
    """A partition's log on this broker, its role, and the requests that wait for commits.

    Attributes:
        topic: Name of its topic.
        partition: The partition's number within the topic.
        partition_id: The partition's cluster-wide id.
        stored: Its log.
        record: The partition's metadata.
        changed_index: The metadata log index at which this broker last saw ``record`` change.
        leading: The leader's replication state; None while it does not lead.
        leads_from: For an indexed partition, the epoch in which this broker was last elected,
            and the time from which it may lead.
        fetches_from: The leader from which this replica fetches; otherwise NO_BROKER.
        marker_linger: The transaction markers delayed until the next batch; None before the first
            marker.
        refusal: Its last temporary refusal of a Kafka producer's batch.
    """

    __slots__ = (
        "_turn",
        "changed_index",
        "fetches_from",
        "leading",
        "leads_from",
        "marker_linger",
        "partition",
        "partition_id",
        "record",
        "refusal",
        "stored",
        "topic",
        "waiting",
    )

    def __init__(
        self, topic: str, partition: int, stored: ReplicaLog, record: PartitionRecord
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.partition_id = record.partition_id
        self.stored = stored
        self.record = record
        self.changed_index = 0
        self.leading: LeaderReplication | None = None
        self.leads_from: tuple[int, float] | None = None
        self.fetches_from = NO_BROKER
        self.marker_linger: MarkerLinger | None = None
        self.waiting: list[CommitWaiter] = []
        self.refusal = RecentRefusal()
        self._turn: asyncio.Lock | None = None

    @property
    def turn(self) -> asyncio.Lock:
        """Lets retention and compaction of this log take turns, in the order of their arrival.

        Retention holds it for one search and its deletion, and compaction for one step.
        """
        if self._turn is None:
            self._turn = asyncio.Lock()
        return self._turn

    def become_leader(
        self, broker_id: int, *, min_in_sync: int, lag_s_max: float, now_s: float
    ) -> LeaderReplication:
        """Become the leader, in the leader epoch given by the partition's metadata."""
        log, record = self.stored.log, self.record
        log.leader_epoch = record.leader_epoch
        log.leads = True
        self.fetches_from = NO_BROKER
        committed = log.high_watermark
        if len(record.replicas) == 1:  # its consumers also see the records that are not synced yet
            committed = min(committed, self.stored.durable)
        self.leading = LeaderReplication(
            broker_id,
            record.replicas,
            record.in_sync,
            log_end=log.next_offset,
            durable=self.stored.durable,
            high_watermark=committed,
            min_in_sync=min_in_sync,
            lag_s_max=lag_s_max,
            now_s=now_s,
        )
        return self.leading

    def stop_leading(self, reason: str) -> None:
        """Stop leading, and fail every waiting request with ``reason``."""
        self.stored.log.leads = False
        self.stored.log.announced_start = 0
        if self.leading is not None:
            self.leading.end()
        self.leading = None
        self.fail_waiters(reason)

    def fail_waiters(self, reason: str) -> None:
        """Fail every request that waits for a commit."""
        waiting, self.waiting = self.waiting, []
        for _, _, callback in waiting:
            callback(reason)

    def when_committed(self, offset: int, callback: Callable[[str | None], None]) -> CommitWaiter:
        """Call back when the high watermark reaches ``offset``, or the commit fails."""
        waiting = offset, _next_number(), callback
        insort(self.waiting, waiting)
        return waiting

    def remove_waiter(self, waiting: CommitWaiter) -> None:
        """Remove a waiting request; do nothing if it has already completed.

        Without this, a producer's retries would pile up here while nothing is committed.
        """
        index = bisect_left(self.waiting, waiting)
        if index < len(self.waiting) and self.waiting[index] is waiting:
            del self.waiting[index]

    def committed(self, offset: int) -> None:
        """Complete the waiting requests that a high watermark of ``offset`` satisfies."""
        waiting = self.waiting
        count = bisect_left(waiting, (offset + 1,))
        done = waiting[:count]
        del waiting[:count]
        for _, _, callback in done:
            callback(None)
