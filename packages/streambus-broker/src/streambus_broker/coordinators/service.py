"""The coordinators of this broker: one for each partition of the coordination log that it leads."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from streambus_broker.coordinators.add_partitions import AddPartitionsManager
from streambus_broker.coordinators.commit_pause import CommitGate
from streambus_broker.coordinators.coordinator import Coordinator
from streambus_broker.coordinators.entries import State
from streambus_broker.coordinators.group.assignor import AssignablePartition
from streambus_broker.coordinators.group.membership import TopicCatalog
from streambus_broker.coordinators.replay import Replay
from streambus_broker.coordinators.txn.markers import MarkerSender
from streambus_broker.errors import RefusedError
from streambus_broker.network.calls import TimeSlice
from streambus_protocol import (
    COORDINATION_PARTITIONS,
    COORDINATION_TOPIC,
    ErrorCode,
    coordination_partition,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.coordinators.entries import TransactionValue
    from streambus_broker.coordinators.shard import Group
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport
    from streambus_protocol import TransactionMarker

CHECK_INTERVAL_S = 0.25
_IDLE_INTERVAL_S = 60.0
"""The interval of `check` until a group or a transaction is first used."""
EXPIRE_S = 60.0
MARKER_OVERDUE_MS = 30_000
"""The health check reports a partition that has lacked a transaction's marker for this long."""


class CoordinatorService:
    """Starts, looks up and stops the coordinators of this broker.

    Args:
        node: This broker.
        transport: The connections to other brokers.

    Attributes:
        markers: Sends transaction markers for all coordinators.
        add_partitions: Adds partitions to transactions at any coordinator.
        commit_gate: Pauses transaction commits for backups.
        on_loaded: If set, called with each coordinator that has replayed its log.
    """

    def __init__(self, node: Node, transport: RaftTransport) -> None:
        self.on_loaded: Callable[[Coordinator], object] | None = None
        self._node = node
        self.markers = MarkerSender(node, transport, self.apply_marker)
        self.add_partitions = AddPartitionsManager(node, self.wait_loaded, transport)
        self.commit_gate = CommitGate(node, self._all_loaded)
        self._by_partition: dict[int, Coordinator] = {}
        self._loading: dict[int, asyncio.Task[None]] = {}
        self._replays: dict[int, Replay] = {}  # replays of the partitions that this broker follows
        self._topics: dict[str, TopicRecord] = {}
        self._catalog = TopicCatalog({}, 0)
        self._index = -1
        node.server.on_closed.append(self._on_connection_closed)

    def _on_connection_closed(self, connection: Connection) -> None:
        for coordinator in self._by_partition.values():
            coordinator.on_connection_closed(connection)

    def for_group(self, group: str) -> Coordinator:
        """The coordinator of a group.

        Raises:
            RefusedError: The coordinator is on another broker, or is still loading its log.
        """
        return self.for_partition(coordination_partition(group))

    def latest_for_group(self, group: str) -> Coordinator | None:
        """A group's most recent coordinator on this broker, even if it has lost leadership."""
        return self._by_partition.get(coordination_partition(group))

    def for_partition(self, number: int) -> Coordinator:
        """The coordinator of a partition of the coordination log.

        Raises:
            RefusedError: The coordinator is on another broker, or is still loading its log.
        """
        coordinator = self._get_or_start(number)
        if coordinator is None:
            raise RefusedError(*self._node.partition_error(COORDINATION_TOPIC, number))
        if not coordinator.loaded:
            raise RefusedError(
                ErrorCode.OFFSET_NOT_AVAILABLE, "the coordinator is loading its log; try again"
            )
        coordinator.handle_truncations()
        return coordinator

    async def wait_loaded(self, number: int) -> Coordinator:
        """Return the coordinator of a coordination log partition, waiting until it has loaded.

        Raises:
            RefusedError: The coordinator is on another broker, or its log cannot be read.
        """
        self._get_or_start(number)
        loading = self._loading.get(number)
        if loading is not None:
            await asyncio.wait((loading,))
        return self.for_partition(number)

    def apply_marker(self, number: int, marker: TransactionMarker) -> None:
        """Have a coordinator commit or discard a transaction's pending offsets.

        Raises:
            RefusedError: The coordinator is on another broker or still loading, or the change could
                not be stored.
        """
        self.for_partition(number).transactor.apply_marker(marker)

    async def all(self) -> list[Coordinator]:
        """Return all coordinators on this broker, waiting until they have loaded their logs."""
        for number in self._led_partitions():
            self._get_or_start(number)
        if self._loading:
            await asyncio.wait(list(self._loading.values()))
        return self._serving()

    async def _all_loaded(self) -> list[Coordinator]:
        """Return all loaded coordinators on this broker, or none during a restore.

        Raises:
            RefusedError: One of this broker's coordinators is unavailable.
        """
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        if topic is None or topic.overrides.get("importing"):
            return []
        return [await self.wait_loaded(number) for number in self._led_partitions()]

    def _serving(self) -> list[Coordinator]:
        return [each for each in self._by_partition.values() if each.loaded and each.is_leader]

    def groups(self) -> Iterator[Group]:
        """The groups of every coordinator here that has loaded its log."""
        for coordinator in list(self._by_partition.values()):
            if coordinator.loaded and coordinator.is_leader:
                yield from list(coordinator.shard.groups.values())

    def entry_count(self) -> int:
        """The number of live entries in all coordination logs that this broker holds."""
        led = sum(each.shard.entry_count for each in self._by_partition.values())
        return led + sum(each.shard.entry_count for each in self._replays.values())

    def transactions(self) -> Iterator[TransactionValue]:
        """Open transactions, and ended transactions with markers outstanding."""
        for coordinator in list(self._by_partition.values()):
            if coordinator.loaded and coordinator.is_leader:
                by_id = coordinator.shard.transactions.by_id
                yield from [by_id[each] for each in coordinator.transactor.incomplete_ids()]

    def has_refused_since(self, since_s: float) -> bool:
        """Whether a limit on transactions has refused a request since this time of the loop."""
        return any(each.transactor.refused_s >= since_s for each in self._serving())

    def describe_overdue_marker(self) -> str | None:
        """Describe a partition whose transaction marker is overdue; None if there is none."""
        now_ms = self._node.time.latest_ms()
        for each in self.transactions():
            if each.state is not State.OPEN and now_ms - each.ended_ms >= MARKER_OVERDUE_MS:
                _, topic, partition = each.partitions[0]
                return (
                    f"{topic}[{partition}] has been missing a transaction marker for"
                    f" {(now_ms - each.ended_ms) // 1000} s: read-committed consumers are blocked"
                )
        return None

    def _led_partitions(self) -> list[int]:
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        node_id = self._node.config.node_id
        records = () if topic is None else topic.partitions
        return [number for number, record in enumerate(records) if record.leader == node_id]

    def _get_or_start(self, number: int) -> Coordinator | None:
        """The coordinator of a partition that this broker leads; re-created in each epoch."""
        known = self._by_partition.get(number)
        if known is not None and known.is_leader:
            return known
        if known is not None:
            del self._by_partition[number]
            known.end(*self._node.partition_error(COORDINATION_TOPIC, number))
        replica = self._node.find_replica(COORDINATION_TOPIC, number)
        if (
            replica is None
            or replica.leading is None
            or self._node.closing
            or self._node.is_lease_expired()
        ):
            return None
        if replica.stored.log.settings.importing:
            return None  # a restore is filling the log: the state is incomplete
        replay = self._replay(number, replica.stored.log)
        del self._replays[number]  # the coordinator's appends may never be committed
        add = self.add_partitions.add_to_transaction
        coordinator = Coordinator(self._node, replica, replay, self.catalogue, self.markers, add)
        self._by_partition[number] = coordinator
        store, offset = self._node.store, replay.shard.next_offset
        must_wait = store.budget.is_spent and not store.is_cached(replica.stored.log, offset)
        if must_wait or not self._load(number, coordinator):
            self._loading[number] = self._node.loop.create_task(
                self._continue_loading(number, coordinator)
            )
        return coordinator

    def _replay(self, number: int, log: PartitionLog) -> Replay:
        """Return a log's replay state, starting over if that state is no longer valid."""
        replay = self._replays.get(number)
        if replay is None or replay.source_log is not log:
            replay = self._replays[number] = Replay(self._node.store, log)
        return replay

    def _load(self, number: int, coordinator: Coordinator) -> bool:
        """Replay a slice of a coordinator's log; return whether the replay finished or failed."""
        try:
            ended = coordinator.load()
        except (StorageError, ValueError) as error:
            self._by_partition.pop(number, None)  # the next request retries
            self._log_read_error(number, error)
            return True
        if ended and self.on_loaded is not None:
            self.on_loaded(coordinator)
        return ended

    async def _continue_loading(self, number: int, coordinator: Coordinator) -> None:
        """Replay the rest of a coordinator's log, yielding to the event loop between slices."""
        time_slice = TimeSlice(self._node.server, self._node.steady_s)
        while True:
            await time_slice.end_step()
            if not coordinator.is_leader or self._load(number, coordinator):
                break
        if self._loading.get(number) is asyncio.current_task():
            del self._loading[number]

    def _log_read_error(self, number: int, error: Exception) -> None:
        self._node.cluster_logger.error(
            "coordinate", "the coordination log cannot be read", category="storage",
            partition=number, error=error, sparse=True,
        )  # fmt: skip

    async def _replay_followers(self) -> None:
        """Replay the committed entries of follower replicas, so that a failover is fast."""
        time_slice = TimeSlice(self._node.server, self._node.steady_s)
        for number in range(COORDINATION_PARTITIONS):
            log = self._node.logs.get((COORDINATION_TOPIC, number))
            if log is None or log.leads:
                continue
            replay = self._replay(number, log)
            try:
                while replay.replay_committed():
                    await time_slice.end_step()
                    if self._replays.get(number) is not replay:
                        break  # this broker has become the leader
                    if replay.source_log is not log:
                        break  # the next call starts over
            except (StorageError, ValueError) as error:
                del self._replays[number]
                self._log_read_error(number, error)

    # --- background ----------------------------------------------------------------------------

    async def check(self) -> float | None:
        """Start and stop coordinators, and run the periodic work of each.

        Returns:
            Seconds until the next call, or None for the default interval once the coordination log
            exists.
        """
        turn = TimeSlice(self._node.server, self._node.steady_s)
        for number in sorted({*self._led_partitions(), *self._by_partition}):
            coordinator = self._get_or_start(number)
            if coordinator is not None and coordinator.loaded:
                with contextlib.suppress(RefusedError):  # too few replicas: retried next time
                    await turn.run(coordinator.check())
                    if coordinator.is_leader:
                        coordinator.transactor.check()
                        coordinator.compact_log()
        await self._replay_followers()
        if self._by_partition or COORDINATION_TOPIC in self._node.state.topics:
            return None
        return _IDLE_INTERVAL_S

    async def expire(self) -> None:
        """Expire the offsets of unused groups, and old transactions."""
        turn = TimeSlice(self._node.server, self._node.steady_s)
        for coordinator in await self.all():
            with contextlib.suppress(RefusedError):
                await turn.run(
                    coordinator.expire(int(self._node.settings.defaults["group_retention_ms"]))
                )
                if coordinator.is_leader:
                    coordinator.transactor.expire()

    def catalogue(self) -> TopicCatalog:
        """The current topics; a new object is returned after each change."""
        state = self._node.state
        if state.index == self._index:
            return self._catalog
        self._index = state.index
        before = {
            name: (each.topic_id, len(each.partitions)) for name, each in self._topics.items()
        }
        now = {name: (each.topic_id, len(each.partitions)) for name, each in state.topics.items()}
        if now != before:
            self._topics = dict(state.topics)
            racks = {broker_id: each.rack for broker_id, each in state.brokers.items()}
            topics = {
                name: _assignable_partitions(topic, racks) for name, topic in state.topics.items()
            }
            self._catalog = TopicCatalog(topics, state.cluster.next_partition_id)
        return self._catalog

    def close(self) -> None:
        """Stop all coordinators at shutdown, and fail their held requests."""
        for task in self._loading.values():
            task.cancel()
        for coordinator in self._by_partition.values():
            coordinator.end(ErrorCode.BROKER_SHUTTING_DOWN, "the broker is shutting down")
        self._by_partition.clear()
        self.markers.close()


def _assignable_partitions(
    topic: TopicRecord, racks: Mapping[int, str | None]
) -> tuple[AssignablePartition, ...]:
    return tuple(
        AssignablePartition(
            record.partition_id,
            topic.name,
            number,
            tuple(rack for rack in map(racks.get, record.replicas) if rack is not None),
        )
        for number, record in enumerate(topic.partitions)
    )
