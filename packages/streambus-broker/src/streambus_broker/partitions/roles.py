"""Opens and drops this broker's replicas, and makes them leaders or followers.

Changes of the metadata arrive by `adopt`, in the order of the metadata log. Each partition record
says who leads, and this broker leads, follows or waits accordingly. The broker neither leads nor
follows until the current process has registered with the controller, because earlier partition
records refer to a previous process.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from streambus_broker.controller.election import min_in_sync_of
from streambus_broker.controller.lease import LOOKUP_LEASE_S, NEVER_S
from streambus_broker.controller.settings import effective_value
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.producers import ProducerStates
from streambus_broker.log.traffic import TopicTraffic
from streambus_broker.partitions.backlog import SLICE_PARTITIONS
from streambus_broker.partitions.node import Node, publish_high_watermark
from streambus_broker.partitions.replica import NO_BROKER, Replica
from streambus_broker.partitions.replica_log import ReplicaLog, stored_partitions
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from streambus_broker.config.topics import TopicSettings
    from streambus_broker.controller.records import PartitionRecord, TopicRecord
    from streambus_broker.controller.state import MetadataDelta
    from streambus_broker.partitions.interfaces import MetadataSubscriber

_TIMER_SLACK_S = 0.001


def _has_same_roles(before: TopicRecord, topic: TopicRecord) -> bool:
    """Whether a change to a topic's metadata has no effect on how the topic is replicated."""
    minimums = {each.overrides.get("min_insync_replicas") for each in (before, topic)}
    return len(minimums) == 1 and (before.partitions, before.copy) == (topic.partitions, topic.copy)


def _index_id(topic: TopicRecord | None) -> int | None:
    """Tells an indexed topic from a later one of the same name; None without an index."""
    if topic is None or not topic.overrides.get("key_index"):
        return None
    return topic.partitions[0].partition_id


class ReplicaRoles:
    """Applies the metadata to a broker's replicas.

    Args:
        node: This broker.
        subscribers: Notified of a metadata change in this order, before any replica changes.
        prepare_log: Returns whether a replica's log is ready. If not, the replica stays idle.
        on_dropped: Called with the ids of partitions that this broker no longer holds.
    """

    def __init__(
        self,
        node: Node,
        subscribers: Sequence[MetadataSubscriber],
        prepare_log: Callable[[Node, Replica, TopicRecord], bool],
        on_dropped: Callable[[list[int]], None],
    ) -> None:
        self._node, self._subscribers = node, subscribers
        self._prepare_log, self._on_dropped = prepare_log, on_dropped
        self.changed_count = 0
        self.rewind_failed = False
        self._traffic: WeakValueDictionary[str, TopicTraffic] = WeakValueDictionary()  # by topic
        self._applied_topics: dict[str, TopicRecord] = {}
        self._removed_indexes: dict[str, float] = {}  # when a topic's last lookups end
        self._ids_on_disk: set[int] | None = None  # the partitions with data at the start
        self._dropped_id_max = -1  # a dropped replica may have left records; new ids are higher

    def adopt(self, changes: MetadataDelta, deleted: list[TopicRecord]) -> None:
        """Apply a change of the metadata to this broker."""
        node = self._node
        if changes.schemas is not None:
            return  # a schema change affects no replica and no background job
        node_id = node.config.node_id
        node.backlog.finish()
        self._note_removed_indexes(each.name for each in (*deleted, *changes.topics))
        for notify in self._subscribers:
            notify(changes)
        self._apply_remote_logs(changes.remote_logs or ())
        node.fetch_sessions.brokers_changed(changes.brokers)
        for topic in deleted:
            self._applied_topics.pop(topic.name, None)
            self._drop([record.partition_id for record in topic.partitions])
        has_defaults = changes.settings is not None or changes.topic_defaults is not None
        if (has_defaults and node.settings.refresh()) or any(
            broker.broker_id == node_id for broker in changes.brokers
        ):
            self.changed_count += sum(len(topic.partitions) for topic in changes.topics)
            self.apply_all_metadata()
        else:
            self.changed_count += self._apply_topics(changes.topics, may_wait=node.is_caught_up)
            if changes.brokers:
                node.fetchers.brokers_changed(changes.brokers)
        if changes.settings is not None:
            self._apply_settings()
        node.server.flush_soon()

    def _apply_remote_logs(self, partition_ids: Iterable[int]) -> None:
        for partition_id in partition_ids:
            if replica := self._node.replicas.get(partition_id):
                replica.stored.log.remote = self._node.state.remote_logs.get(partition_id)

    def _apply_settings(self) -> None:
        """Apply the cluster-wide settings."""
        node = self._node
        node.replica_throttles.apply_settings()
        key = "replication_throttle_bytes_per_s"
        node.fetch_sessions.throttle.set_limit(
            effective_value(node.state.settings, node.config, key)
        )

    def apply_all_metadata(self) -> None:
        """Apply the whole metadata: after a registration, a fencing or a snapshot."""
        node = self._node
        node.backlog.finish()
        self._note_removed_indexes(self._applied_topics)
        for notify in self._subscribers:
            notify(None)
        self._apply_remote_logs(node.replicas)
        node.settings.refresh()
        self._apply_settings()
        self._applied_topics.clear()  # treat every partition as changed
        node.fetch_sessions.brokers_changed(node.state.brokers.values())
        known = {
            record.partition_id for topic in node.state.topics.values()
            for record in topic.partitions
        }  # fmt: skip
        self._drop([each for each in node.replicas if each not in known])
        self._apply_topics(tuple(node.state.topics.values()))
        node.fetchers.brokers_changed(tuple(node.state.brokers.values()))
        node.server.flush_soon()

    def _apply_topics(self, topics: tuple[TopicRecord, ...], *, may_wait: bool = False) -> int:
        """Apply topic metadata to the local replicas; return how many partitions changed.

        With ``may_wait``, opening a new topic's replicas may be deferred to `backlog`.
        """
        count = 0
        for topic in topics:
            before = self._applied_topics.get(topic.name)
            updates = list(self._changed_partitions(topic))
            count += len(updates)
            if before is not None and _has_same_roles(before, topic):
                settings = self._node.settings.of_topic(topic)
                for _, record in updates:
                    if replica := self._node.replicas.get(record.partition_id):
                        replica.stored.log.apply_settings(settings)
                continue
            while may_wait and before is None and len(updates) > SLICE_PARTITIONS:
                self._node.backlog.add(
                    partial(self._apply_deferred, topic, updates[-SLICE_PARTITIONS:])
                )
                del updates[-SLICE_PARTITIONS:]
            self._apply_partitions(topic, updates)
        return count

    def apply_role(self, replica: Replica) -> None:
        """Apply a replica's metadata again, now that its log is ready."""
        topic = self._applied_topics[replica.topic]
        self._apply_deferred(topic, [(replica.partition, replica.record)])

    def _apply_deferred(
        self, topic: TopicRecord, updates: list[tuple[int, PartitionRecord]]
    ) -> None:
        if not self._node.closing:
            self._apply_partitions(topic, updates)
            self._node.wake_jobs()
            self._node.server.flush_soon()

    def _apply_partitions(
        self, topic: TopicRecord, updates: list[tuple[int, PartitionRecord]]
    ) -> None:
        node_id, settings = self._node.config.node_id, self._node.settings.of_topic(topic)
        for number, record in updates:
            replica = self._node.replicas.get(record.partition_id)
            if node_id not in record.replicas:
                if replica is not None:
                    self._drop([record.partition_id])
                continue
            if replica is None:
                replica = self._open(topic, number, record, settings)
            elif replica.stored.log.settings != settings:
                replica.stored.log.apply_settings(settings)
            self._become_leader_or_follower(replica, record, topic)

    def _changed_partitions(self, topic: TopicRecord) -> Iterable[tuple[int, PartitionRecord]]:
        """Return the partitions whose metadata changed since this broker last applied the topic.

        A topic has up to 10,000 partitions, and most changes affect only a few.
        """
        before, self._applied_topics[topic.name] = self._applied_topics.get(topic.name), topic
        numbered = enumerate(topic.partitions)
        if before is None or before.overrides != topic.overrides:
            return numbered
        known = before.partitions
        count = len(known)
        return [
            (number, record) for number, record in numbered
            if number >= count or known[number] is not record
        ]  # fmt: skip

    def _open(
        self, topic: TopicRecord, number: int, record: PartitionRecord, settings: TopicSettings
    ) -> Replica:
        node = self._node
        log = PartitionLog(
            topic.name,
            number,
            record.partition_id,
            settings,
            leads=False,
            remote=node.state.remote_logs.get(record.partition_id),
            producers=ProducerStates(node.producer_limits),
            clock_ms=node.time.arrival_ms,
            is_clock_checked=node.time.is_checked,
            traffic=self._traffic.setdefault(topic.name, TopicTraffic()),
        )
        stored = ReplicaLog(log, node.store)
        if self._ids_on_disk is None:
            self._ids_on_disk = stored_partitions(node.store)
            node.loop.call_soon(node.store.marks.release)  # the partitions are open by then
        if record.partition_id in self._ids_on_disk or record.partition_id <= self._dropped_id_max:
            stored.recover()  # takes ten times as long as the rest
        replica = Replica(topic.name, number, stored, record)
        node.replicas[record.partition_id] = replica
        node.strays.reassigned_ids.discard(record.partition_id)
        node.logs[topic.name, number] = log
        return replica

    def _become_leader_or_follower(
        self, replica: Replica, record: PartitionRecord, topic: TopicRecord
    ) -> None:
        """Become the leader, a follower or idle, according to the partition record."""
        node = self._node
        before, replica.record = replica.record, record
        if record.partition_epoch != before.partition_epoch:
            replica.changed_index = node.state.index
        is_ready = self._is_log_ready(replica, topic) and not self._awaits_predecessor(replica)
        registration = node.registration if is_ready else None
        if registration is None or record.leader != registration.broker_id:
            if replica.leading is not None:
                replica.stop_leading(f"broker {record.leader} now leads the partition")
                node.fetch_sessions.remove_partitions([replica.partition_id])
            replica.stored.log.leader_epoch = record.leader_epoch
            leader = record.leader if registration is not None else NO_BROKER
            is_new_epoch = record.leader_epoch != before.leader_epoch
            node.server.due += node.waits.pop_partition(replica.partition_id)
            if leader != replica.fetches_from or (is_new_epoch and leader != NO_BROKER):
                replica.fetches_from = leader
                node.fetchers.follow(replica)
        else:
            self._lead(replica, before, topic)

    def _lead(self, replica: Replica, before: PartitionRecord, topic: TopicRecord) -> None:
        node, record = self._node, replica.record
        minimum = min_in_sync_of(record, node.state.replication_settings(topic))
        leader_state = before_leading = replica.leading
        now_s = node.loop.time()
        if leader_state is None or replica.stored.log.leader_epoch != record.leader_epoch:
            self._stop_following(replica)
            if leader_state is not None:
                replica.stop_leading("the leader epoch has changed")
                node.fetch_sessions.remove_partitions([replica.partition_id])
            node.server.due += node.waits.pop_partition(replica.partition_id)
            node.repaired.clear(replica.partition_id)
            node.load_producer_state(replica)
            leader_state = replica.become_leader(
                record.leader,
                min_in_sync=minimum,
                lag_s_max=node.config.replica_lag_ms_max / 1000,
                now_s=now_s,
            )
        else:
            leader_state.update_replicas(record.replicas, now_s)
            leader_state.min_in_sync = minimum
        if leader_state is not before_leading or record.partition_epoch != before.partition_epoch:
            # Adopt the ISR only if this partition has changed. Changes to the topic's other
            # partitions also arrive here, and would cancel a pending ISR request.
            leader_state.update_isr(record.in_sync, record.unproven)
        if replica.stored.durable < replica.stored.log.next_offset:
            node.schedule_sync(replica)
        publish_high_watermark(node, replica)

    def _awaits_predecessor(self, replica: Replica) -> bool:
        """Whether an elected replica must stay idle, because another may still answer lookups."""
        node = self._node
        record = replica.record
        log = replica.stored.log
        is_leading = replica.leading is not None and log.leader_epoch == record.leader_epoch
        is_elected = record.leader == node.config.node_id and not is_leading
        if not is_elected or len(node.state.brokers) == 1:
            return False
        is_first_leader = record.partition_epoch == 0
        follows_indexed_leader = log.settings.key_index and not is_first_leader
        had_index = node.steady_s() < self._removed_indexes.get(replica.topic, NEVER_S)
        if not (follows_indexed_leader or had_index):
            return False
        if replica.leads_from is None or replica.leads_from[0] != record.leader_epoch:
            replica.leads_from = record.leader_epoch, node.steady_s() + LOOKUP_LEASE_S
        remaining_s = replica.leads_from[1] - node.steady_s()
        if remaining_s > 0:
            node.loop.call_later(remaining_s + _TIMER_SLACK_S, self._end_wait, replica)
        return remaining_s > 0

    def _note_removed_indexes(self, names: Iterable[str]) -> None:
        """Remember the topics that were deleted with an index, or have lost it."""
        now_s = self._node.steady_s()
        removed = {name: end_s for name, end_s in self._removed_indexes.items() if end_s > now_s}
        for name in names:
            before = _index_id(self._applied_topics.get(name))
            if before is not None and before != _index_id(self._node.state.topics.get(name)):
                removed[name] = now_s + LOOKUP_LEASE_S
        self._removed_indexes = removed

    def _end_wait(self, replica: Replica) -> None:
        if self._node.replicas.get(replica.partition_id) is replica and replica.leading is None:
            self.apply_role(replica)

    def _is_log_ready(self, replica: Replica, topic: TopicRecord) -> bool:
        try:
            return self._prepare_log(self._node, replica, topic)
        except StorageError as error:
            self._node.storage.record_failure("rewind", error)
            self.rewind_failed = True
            return False

    def _stop_following(self, replica: Replica) -> None:
        if replica.fetches_from != NO_BROKER:
            replica.fetches_from = NO_BROKER
            self._node.fetchers.follow(replica)

    def _drop(self, partition_ids: list[int]) -> None:
        """Drop the replicas of partitions that were deleted or reassigned.

        Their records are deleted at once, unless this broker is still replaying old metadata. Then
        `StrayLogs.sweep` deletes them later.
        """
        node = self._node
        local_ids = [each for each in partition_ids if each in node.replicas]
        closed = []
        for partition_id in local_ids:
            closed.append(replica := node.replicas.pop(partition_id))
            node.logs.pop((replica.topic, replica.partition), None)
            node.missing_producer_state.pop(partition_id, None)
            replica.stored.log.replay = None
            replica.stop_leading("this broker no longer holds the partition")
            self._stop_following(replica)
        node.fetch_sessions.remove_partitions(local_ids)
        self._on_dropped(local_ids)
        self._dropped_id_max = max([self._dropped_id_max, *local_ids])
        if local_ids and node.is_caught_up:
            node.strays.remove(local_ids)
        while len(closed) > SLICE_PARTITIONS:
            node.backlog.add(partial(self._release, closed[-SLICE_PARTITIONS:]))
            del closed[-SLICE_PARTITIONS:]
        self._release(closed)

    def _release(self, closed: list[Replica]) -> None:
        """Free dropped replicas, and wake the fetches that wait for them."""
        for replica in closed:
            replica.stored.producers.clear()
            self._node.server.due += self._node.waits.pop_partition(replica.partition_id)
        self._node.server.flush_soon()
