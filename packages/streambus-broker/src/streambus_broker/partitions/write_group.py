"""Appends many batches, of one produce request or several, with one storage write.

The checks of a partition and the notification of its readers happen once per group, not once per
batch. A group takes only requests that `append` would accept and store unchanged. `append` serves
all others, so it alone reports errors and handles duplicates and transactions.

A group must be filled and written without yielding to the event loop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.log.delays import may_have_delays
from streambus_broker.partitions.append import check_min_isr, require_leader
from streambus_broker.partitions.node import after_append
from streambus_protocol import (
    COORDINATION_TOPIC,
    NO_PRODUCER_ID,
    ProtocolError,
    check_produced_batch,
)
from streambus_storage import WriteBatch

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.partitions.leader import LeaderReplication
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import BatchHeader, ProducePartition


class PartitionBatches:
    """One partition's batches in a group.

    Attributes:
        producers: The ids of their producers. Each may have one batch, because a sequence number is
            checked against the log before the write.
        offsets: After the write, the base offset of each batch, and then the log end offset.
    """

    __slots__ = ("batches", "leader_state", "log", "offsets", "producers", "replica")

    def __init__(self, replica: Replica, leader_state: LeaderReplication) -> None:
        self.replica = replica
        self.leader_state = leader_state
        self.log = replica.stored.log
        self.batches: list[tuple[BatchHeader, bytes]] = []
        self.producers: set[int] = set()
        self.offsets: list[int] = []


class WriteGroup:
    """The batches of requests that are appended together.

    Args:
        node: This broker.
        has_waited: Whether the requests have had their wait for followers.

    Attributes:
        size_bytes: The size of the batches, after the write.
    """

    def __init__(self, node: Node, *, has_waited: bool = False) -> None:
        self._has_waited = has_waited
        self.size_bytes = 0
        self._node = node
        self._partitions: dict[tuple[str, int], PartitionBatches] = {}

    def add(
        self, request: Sequence[ProducePartition], validated: Sequence[object]
    ) -> list[tuple[PartitionBatches, int]] | None:
        """Add all of a request's batches, or none.

        Args:
            request: The batches.
            validated: See `Call.validated_logs`.

        Returns:
            The partition of each batch and its index there; None if `append` must serve them.
        """
        added: list[tuple[PartitionBatches, int]] = []
        refused = self._node.refused_batches
        try:
            for topic, partition, batch in request:
                target = self._partitions.get((topic, partition)) or self._open(topic, partition)
                if target is None or (validated and validated[len(added)] is not target.log):
                    break
                log = target.log
                header = check_produced_batch(batch, log.settings.max_message_bytes)
                producer_id = header.producer_id
                if header.flags or producer_id in log.transactions.open:
                    break
                if log.rewrite is not None and may_have_delays(header, bytes(batch)):
                    break
                if producer_id != NO_PRODUCER_ID:
                    if producer_id in target.producers or log.producers.check(header) is not None:
                        break
                    if refused.entries:
                        refused.check(log.partition_id, header, self._node.steady_s())
                    target.producers.add(producer_id)
                added.append((target, len(target.batches)))
                target.batches.append((header, batch))
            else:
                return added
        except (ProtocolError, RefusedError):
            pass
        for target, _ in added:
            target.batches.pop()
        return None

    def _open(self, topic: str, partition: int) -> PartitionBatches | None:
        """Check that a partition stores batches unchanged; raise RefusedError as `append` does."""
        node = self._node
        log = node.logs.get((topic, partition))
        if log is None or topic == COORDINATION_TOPIC:
            return None
        replica = node.replicas[log.partition_id]
        leader_state, stored = require_leader(node, replica)
        if log.settings.importing or not log.allows_fast_paths or not stored.has_current_epoch:
            return None
        if leader_state.followers:
            if node.backpressure.must_wait(leader_state, has_waited=self._has_waited):
                return None
            check_min_isr(node, replica, leader_state)
        target = self._partitions[topic, partition] = PartitionBatches(replica, leader_state)
        return target

    def write(self) -> None:
        """Append all batches atomically.

        Raises:
            StorageError: Nothing was appended.
        """
        node, write, prepared = self._node, WriteBatch(), []
        keys: list[bytes] = []
        values: list[bytes] = []
        for target in self._partitions.values():
            if target.batches:
                entries = target.log.build_entries(target.batches)
                node.disk.admit(target.log.topic, entries.size_bytes)
                keys += entries.keys
                values += entries.values
                prepared.append((target, entries))
        write.put_many(keys, values)
        node.store.tree.write(write)
        for target, entries in prepared:
            target.offsets = entries.offsets
            target.replica.stored.record_appends(target.batches, entries)
            self.size_bytes += entries.size_bytes
        for target, entries in prepared:
            after_append(node, target.replica, entries.size_bytes)
