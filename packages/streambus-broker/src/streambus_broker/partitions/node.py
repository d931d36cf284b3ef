"""This broker's replicas, and how changes of the metadata make them leaders or followers.

Changes of the metadata arrive by `adopt`, in the order of the metadata log. Each partition record
says who leads, and this broker leads, follows or waits accordingly. The broker neither leads nor
follows until the current process has registered with the controller, because earlier partition
records refer to a previous process.

A record is committed once every in-sync replica has it on disk.

Three things move a partition's high watermark, which limits what consumers may read:

- The leader's own disk has synced. Concurrent writes share one sync.
- A follower reports the offset up to which it has synced (`fetch_sessions`).
- The controller has changed the in-sync set (`adopt`), or refused a change (`isr_shrink_expand`).

A partition with one replica has no followers to wait for: its records are readable when they are
written. They are synced when an acknowledgement needs it.
"""

from __future__ import annotations

import asyncio
import math
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.config.listeners import DEFAULT, KAFKA
from streambus_broker.controller.common_time import ClusterClock, clock_sources
from streambus_broker.controller.election import min_in_sync_of
from streambus_broker.controller.lease import NEVER_S
from streambus_broker.controller.link_records import REWINDING
from streambus_broker.controller.settings import effective_value
from streambus_broker.errors import RefusedError
from streambus_broker.log.delayed_fetch import FetchPurgatory
from streambus_broker.log.durability import DurabilityQueue
from streambus_broker.log.keys import (
    compaction_key,
    deleted_key,
    epochs_key,
    log_start_key,
    partition_prefix,
    state_key,
)
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.producers import ProducerLimits, ProducerStates
from streambus_broker.partitions.backlog import SLICE_PARTITIONS, Backlog
from streambus_broker.partitions.backpressure import Backpressure
from streambus_broker.partitions.consumer_sessions import SessionCache
from streambus_broker.partitions.disk_guard import DiskGuard
from streambus_broker.partitions.refused_batches import RefusedBatches
from streambus_broker.partitions.remote_end import continues_remote
from streambus_broker.partitions.repaired import RepairedLogs
from streambus_broker.partitions.replica import NO_BROKER, Replica
from streambus_broker.partitions.replica_log import ReplicaLog, stored_partitions
from streambus_broker.partitions.schema_check import SchemaCheck
from streambus_broker.partitions.session_clock import SessionClock
from streambus_broker.partitions.siblings import Siblings
from streambus_broker.partitions.stamps import DirectoryStamps
from streambus_broker.partitions.storage import StorageState
from streambus_broker.partitions.throttle import ReplicaThrottles
from streambus_broker.partitions.write_admission import WriteAdmission
from streambus_protocol import COORDINATION_TOPIC, ErrorCode
from streambus_storage import RealFileSystem, StorageError, WriteBatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.config.topics import TopicSettings
    from streambus_broker.controller.brokers import AdvertisedListener, BrokerRecord
    from streambus_broker.controller.records import PartitionRecord, TopicRecord
    from streambus_broker.controller.settings_resolver import SettingsResolver
    from streambus_broker.controller.state import ClusterState, MetadataDelta
    from streambus_broker.environment import Environment
    from streambus_broker.log.store import LogStore
    from streambus_broker.network.server import DataServer
    from streambus_broker.partitions.interfaces import FollowerSide, LeaderSide, MetadataSubscriber
    from streambus_broker.partitions.leader import LeaderReplication
    from streambus_broker.partitions.replica import CommitWaiter
    from streambus_broker.partitions.replica_log import WritePosition
    from streambus_broker.telemetry.logs import Logger

COMMIT_S = 10.0
"""How long a response waits for its records to be committed. After that, the client retries."""
_STATE_KEYS = (log_start_key, epochs_key, deleted_key, state_key, compaction_key)
"""The keys that are stored beside a partition's log."""
"""The byte count to report when the real one is unknown: large enough to wake any fetch."""


def _has_same_roles(before: TopicRecord, topic: TopicRecord) -> bool:
    """Whether a change to a topic's metadata has no effect on how the topic is replicated."""
    minimums = {each.overrides.get("min_insync_replicas") for each in (before, topic)}
    return len(minimums) == 1 and (before.partitions, before.copy) == (topic.partitions, topic.copy)


class _PendingSync:
    """The appends that wait for one sync, in all partitions that this broker leads.

    Attributes:
        sequence: The data tree's last write when the sync was scheduled.
        number: The `DurabilityQueue.next_sync` that covers them; None if a sync was in progress.
        written: The leadership that appended to each replica, and the end of its appends.
    """

    __slots__ = ("number", "sequence", "written")

    def __init__(self, sequence: int) -> None:
        self.sequence = sequence
        self.number: int | None = None
        self.written: dict[Replica, tuple[LeaderReplication, WritePosition]] = {}


class Node:
    """A broker's replicas and its lease, with the storage and clocks that they use.

    Args:
        config: The broker's configuration.
        state: The cluster metadata, which other components update.
        store: The partition logs.
        server: The data port.
        environment: Clocks and randomness.
        logger: Makes the logger of a component.
        damaged: Reports corruption; returns whether it will be repaired.
        settings: Resolves the settings in effect for topics.
        subscribers: Notified of a metadata change in this order, before any replica changes.
        leader_side: Creates ``fetch_sessions``.
        follower_side: Creates ``fetchers``.
        wake_jobs: Wakes all background jobs, for example after a storage failure.
        on_dropped: Called with the ids of partitions that this broker no longer holds.

    Attributes:
        incarnation: Random bytes that identify this process.
        replicas: This broker's replicas, by partition id.
        logs: The logs of this broker's replicas, by topic and partition number.
        producer_limits: How many producers the partitions may remember.
        refused_batches: The batches whose late copies must be refused too.
        waits: Fetches that wait for records.
        queue_record_bytes: Bytes of batches sent to the members of queues.
        consumer_sessions: The fetch sessions of consumers.
        schema_check: Checks the schema ids of produced records.
        durability: Notifies callers when their writes to the data tree are synced to disk.
        storage: Whether the data tree accepts writes.
        disk: Refuses records on a nearly full disk, or in a vanished directory.
        stamps: Detects whether the data directory was replaced by an older copy.
        repaired: The logs that may have gaps after a repair.
        advertised: ``(host, port)`` advertised to other brokers.
        siblings: The processes of this broker's host, which it dials locally.
        listeners: The advertised listeners, as in `BrokerRecord`.
        kafka_advertised: ``(host, port)`` advertised to Kafka clients; port 0 without a Kafka
            listener.
        closing: True from the beginning of the shutdown.
        leads_until_s: When this broker's lease ends, on the clock of `steady_s`.
        lease_lapses: How often the lease was renewed only after it had expired.
        write_admission: Delays bulk producers while the disk is behind.
        steady_s: The monotonic clock.
        session_clock: Times the sessions, locks and transactions of clients.
        time: The time of day for stamps, expiry and due times.
        clock_ms: The unchecked wall clock, for certificates, tokens and display.
        fetch_sessions: The fetch sessions of this broker's followers.
        backpressure: Slows producers to the speed of those followers.
        fetchers: The tasks that replicate from other leaders.
        replica_throttles: The throttles for the replicas that topics list.
        changed_count: How many partition changes this process has applied from the metadata log.
        backlog: Deferred work that opens or frees the replicas of a large topic. The work is
            completed before the next metadata change is applied, so the delay looks like ordinary
            metadata lag.
        missing_producer_state: Replicas that this broker leads, but whose producer state it cannot
            read. It refuses writes to them.
        may_have_strays: Whether `remove_stray_partitions` still has to delete unassigned
            partitions. True after startup, and after storage refused such a deletion.
        reassigned_ids: The tiered partitions that have left this broker, and whose logs
            `tiering.discards` has yet to delete.
        rewind_failed: Whether a replica is idle because a truncation required by a cluster link
            or by the remote log failed.
        retention_deleted_bytes: Bytes that retention has deleted since the start.
        compaction_removed_bytes: Bytes that compaction has removed from logs since the start.
    """

    def __init__(
        self,
        config: BrokerConfig,
        state: ClusterState,
        store: LogStore,
        server: DataServer,
        environment: Environment,
        logger: Callable[[str], Logger],
        damaged: Callable[[StorageError], bool],
        *,
        settings: SettingsResolver,
        subscribers: Sequence[MetadataSubscriber],
        leader_side: Callable[[Node], LeaderSide],
        follower_side: Callable[[Node], FollowerSide],
        wake_jobs: Callable[[], None],
        on_dropped: Callable[[list[int]], None],
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.config = config
        self.state = state
        self.store = store
        self.server = server
        self.clock_ms = environment.clock_ms
        self.steady_s = environment.steady_s or self.loop.time
        self.restart, self.restart_obstacle = environment.restart, environment.restart_obstacle
        self.random = environment.random
        self.new_cluster_id = environment.new_cluster_id
        self.topics_logger = logger("topics")
        self.cluster_logger = logger("cluster")
        self.wake_jobs = wake_jobs
        self.storage = StorageState(logger("storage"), damaged, wake_jobs)
        self.disk = DiskGuard(config.data_dir, config.disk_free_bytes_min, environment.measure_disk)
        self.run_in_thread = environment.aside
        self.files = environment.file_system or RealFileSystem()
        self.incarnation = environment.random.randbytes(16)
        self.replicas: dict[int, Replica] = {}
        self.logs: dict[tuple[str, int], PartitionLog] = {}
        self.missing_producer_state: dict[int, Replica] = {}
        self.refused_batches = RefusedBatches()
        self.producer_limits = ProducerLimits(
            config.producers_per_partition_max,
            config.producers_max,
            evicts=config.producers_evict_when_full,
        )
        self.waits = FetchPurgatory()
        self.queue_record_bytes = 0
        self._on_dropped = on_dropped
        self.consumer_sessions = SessionCache(
            config.fetch_session_partitions_max, self.waits.sessions
        )
        self.schema_check = SchemaCheck(state, self.steady_s)
        self.durability = DurabilityQueue(store.tree, self.loop, server.flush_dirty)
        self._pending_sync: _PendingSync | None = None
        self.write_admission = WriteAdmission(
            self.loop, server.scheduler, lambda: self.store.tree.is_near_stall, self._when_synced
        )
        server.after_read = self.durability.poll
        self.stamps = DirectoryStamps(self)
        self.repaired = RepairedLogs(store.tree)
        self.advertised = ("127.0.0.1", 0)
        self.kafka_advertised = ("", 0)
        is_supervised = environment.call_supervisor is not None
        self.siblings = Siblings(config.node_id, state, is_supervised=is_supervised)
        self.listeners: tuple[AdvertisedListener, ...] = ()
        self.reassigned_ids: set[int] = set()
        self.may_have_strays = True
        self.closing = self.rewind_failed = False
        self.session_clock = SessionClock(self.loop, lambda: self.closing)
        self.leads_until_s = NEVER_S
        self.lease_lapses = 0
        self.time = ClusterClock(
            self.clock_ms,
            self.steady_s,
            environment.unmocked_ms,
            lambda: len(clock_sources(self.state.brokers.values())) == 1,
        )
        self.changed_count = 0
        self.replica_throttles = ReplicaThrottles(state, config.node_id)
        self.retention_deleted_bytes = self.compaction_removed_bytes = 0
        self.settings = settings
        self._subscribers = subscribers
        self.backlog = Backlog()
        self._applied_topics: dict[str, TopicRecord] = {}
        self._ids_on_disk: set[int] | None = None  # the partitions with data at the start
        self._dropped_id_max = -1  # a dropped replica may have left records; new ids are higher
        self.backpressure = Backpressure(self.loop, self.steady_s, lambda: self.closing)
        self.fetch_sessions = leader_side(self)
        self.fetchers = follower_side(self)

    # --- identity and clocks -------------------------------------------------------------------

    @property
    def registration(self) -> BrokerRecord | None:
        """This process's broker registration in the metadata; None while it is not registered."""
        record = self.state.brokers.get(self.config.node_id)
        if record is None or record.incarnation != self.incarnation or record.fenced:
            return None
        return record

    def address_of(
        self, broker_id: int, listener: str, *, is_kafka: bool = False
    ) -> tuple[str, int] | None:
        """A broker's address for the clients of a listener; None if either is unknown."""
        record = self.state.brokers.get(broker_id)
        if record is None:
            return None
        if self.listeners and broker_id == self.config.node_id:  # possibly not yet registered
            record = record._replace(listeners=self.listeners)
        is_unpublished = self.state.cluster.level < Feature.LISTENERS.level
        if is_kafka and is_unpublished and listener == DEFAULT and broker_id != self.config.node_id:
            listener = KAFKA  # its registration cannot say yet whether it shares its main port
        return record.address(listener, is_kafka=is_kafka)

    @property
    def is_caught_up(self) -> bool:
        """Whether the metadata here is at least as new as this process's registration.

        A starting broker replays the metadata log, and so sees outdated states. In those states,
        topics have old settings, and a partition may appear unassigned although it was later
        reassigned to this broker and has records here.
        """
        record = self.state.brokers.get(self.config.node_id)
        return record is not None and record.incarnation == self.incarnation

    def is_lease_expired(self) -> bool:
        """Whether this broker's lease has expired, so that others may lead its partitions.

        Checked for every request: the process may have been paused since the previous one.
        """
        return self.leads_until_s != math.inf and self.steady_s() >= self.leads_until_s

    def is_tiered(self, log: PartitionLog) -> bool:
        """Whether a log has remote records, or may get some at any time."""
        tier = self.state.tier
        return tier is not None and (
            log.remote is not None or (log.settings.is_tiered and not tier.is_suspended)
        )

    def find_replica(self, topic: str, partition: int) -> Replica | None:
        """This broker's replica of a partition, leader or follower; None if it has none."""
        log = self.logs.get((topic, partition))
        return None if log is None else self.replicas.get(log.partition_id)

    def replica(self, topic: str, partition: int) -> Replica:
        """Like `find_replica`, but raises `RefusedError` if there is no replica."""
        if (replica := self.find_replica(topic, partition)) is None:
            raise RefusedError(*self.partition_error(topic, partition))
        return replica

    def leader_replica(self, topic: str, partition: int) -> Replica:
        """Like `replica`, but also raises unless this broker leads it under a valid lease."""
        replica = self.replica(topic, partition)
        if replica.leading is None or self.is_lease_expired():
            raise RefusedError(*self.partition_error(topic, partition))
        return replica

    def partition_error(self, topic: str, partition: int) -> tuple[ErrorCode, str]:
        """Explain why a partition is not served here."""
        if self.closing:
            return ErrorCode.BROKER_SHUTTING_DOWN, "the broker is shutting down"
        known = self.state.topics.get(topic)
        if known is None:
            # With other brokers in the cluster, the topic's creation may not have arrived here yet.
            is_sole_voter = self.leads_until_s == math.inf
            code = ErrorCode.UNKNOWN_TOPIC if is_sole_voter else ErrorCode.LEADER_NOT_AVAILABLE
            return code, f"topic {topic[:300]!r} does not exist; create it first"
        count = len(known.partitions)
        if not 0 <= partition < count:
            detail = f"topic {topic!r} has no partition {partition}; it has 0 to {count - 1}"
            return ErrorCode.UNKNOWN_PARTITION, detail
        leader = known.partitions[partition].leader
        detail = f"broker {leader} leads {topic}[{partition}]; refresh the metadata"
        if leader == self.config.node_id and self.is_lease_expired():
            detail = (
                f"broker {leader} led {topic}[{partition}] when it last heard from the controller;"
                " its lease has expired"
            )
        elif (own := self.registration) and (other := self.state.brokers.get(leader)):
            detail = "; ".join([detail, *own.address_conflicts([other])])
        return ErrorCode.NOT_LEADER, detail

    # --- metadata changes ----------------------------------------------------------------------

    def adopt(self, changes: MetadataDelta, deleted: list[TopicRecord]) -> None:
        """Apply a change of the metadata to this broker."""
        if changes.schemas is not None:
            return  # a schema change affects no replica and no background job
        node_id = self.config.node_id
        self.backlog.finish()
        for notify in self._subscribers:
            notify(changes)
        self._apply_remote_logs(changes.remote_logs or ())
        self.fetch_sessions.brokers_changed(changes.brokers)
        for topic in deleted:
            self._applied_topics.pop(topic.name, None)
            self._drop([record.partition_id for record in topic.partitions])
        has_defaults = changes.settings is not None or changes.topic_defaults is not None
        if (has_defaults and self.settings.refresh()) or any(
            broker.broker_id == node_id for broker in changes.brokers
        ):
            self.changed_count += sum(len(topic.partitions) for topic in changes.topics)
            self.apply_all_metadata()
        else:
            self.changed_count += self._apply_topics(changes.topics, may_wait=self.is_caught_up)
            if changes.brokers:
                self.fetchers.brokers_changed(changes.brokers)
        if changes.settings is not None:
            self._apply_settings()
        self.server.flush_soon()

    def _apply_remote_logs(self, partition_ids: Iterable[int]) -> None:
        for partition_id in partition_ids:
            if replica := self.replicas.get(partition_id):
                replica.stored.log.remote = self.state.remote_logs.get(partition_id)

    def _apply_settings(self) -> None:
        """Apply the cluster-wide settings."""
        self.replica_throttles.apply_settings()
        key = "replication_throttle_bytes_per_s"
        self.fetch_sessions.throttle.set_limit(
            effective_value(self.state.settings, self.config, key)
        )

    def apply_all_metadata(self) -> None:
        """Apply the whole metadata: after a registration, a fencing or a snapshot."""
        self.backlog.finish()
        for notify in self._subscribers:
            notify(None)
        self._apply_remote_logs(self.replicas)
        self.settings.refresh()
        self._apply_settings()
        self._applied_topics.clear()  # treat every partition as changed
        self.fetch_sessions.brokers_changed(self.state.brokers.values())
        known = {
            record.partition_id for topic in self.state.topics.values()
            for record in topic.partitions
        }  # fmt: skip
        self._drop([each for each in self.replicas if each not in known])
        self._apply_topics(tuple(self.state.topics.values()))
        self.fetchers.brokers_changed(tuple(self.state.brokers.values()))
        self.server.flush_soon()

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
                settings = self.settings.of_topic(topic)
                for _, record in updates:
                    if replica := self.replicas.get(record.partition_id):
                        replica.stored.log.apply_settings(settings)
                continue
            while may_wait and before is None and len(updates) > SLICE_PARTITIONS:
                self.backlog.add(partial(self._apply_deferred, topic, updates[-SLICE_PARTITIONS:]))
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
        if not self.closing:
            self._apply_partitions(topic, updates)
            self.wake_jobs()
            self.server.flush_soon()

    def _apply_partitions(
        self, topic: TopicRecord, updates: list[tuple[int, PartitionRecord]]
    ) -> None:
        node_id, settings = self.config.node_id, self.settings.of_topic(topic)
        for number, record in updates:
            replica = self.replicas.get(record.partition_id)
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
        log = PartitionLog(
            topic.name,
            number,
            record.partition_id,
            settings,
            leads=False,
            remote=self.state.remote_logs.get(record.partition_id),
            producers=ProducerStates(self.producer_limits),
            clock_ms=self.time.arrival_ms,
            is_clock_checked=self.time.is_checked,
        )
        stored = ReplicaLog(log, self.store)
        if self._ids_on_disk is None:
            self._ids_on_disk = stored_partitions(self.store)
            self.loop.call_soon(self.store.marks.release)  # the partitions are open by then
        if record.partition_id in self._ids_on_disk or record.partition_id <= self._dropped_id_max:
            stored.recover()  # takes ten times as long as the rest
        replica = Replica(topic.name, number, stored, record)
        self.replicas[record.partition_id] = replica
        self.reassigned_ids.discard(record.partition_id)
        self.logs[topic.name, number] = log
        return replica

    def _become_leader_or_follower(
        self, replica: Replica, record: PartitionRecord, topic: TopicRecord
    ) -> None:
        """Become the leader, a follower or idle, according to the partition record."""
        before, replica.record = replica.record, record
        if record.partition_epoch != before.partition_epoch:
            replica.changed_index = self.state.index
        registration = self.registration if self._rewind(replica, topic) else None
        if registration is not None and not self._continue_remote(replica):
            registration = None
        if registration is None or record.leader != registration.broker_id:
            if replica.leading is not None:
                replica.stop_leading(f"broker {record.leader} now leads the partition")
                self.fetch_sessions.remove_partition(replica.partition_id)
            replica.stored.log.leader_epoch = record.leader_epoch
            leader = record.leader if registration is not None else NO_BROKER
            is_new_epoch = record.leader_epoch != before.leader_epoch
            self.server.due += self.waits.pop_partition(replica.partition_id)
            if leader != replica.fetches_from or (is_new_epoch and leader != NO_BROKER):
                replica.fetches_from = leader
                self.fetchers.follow(replica)
            return
        minimum = min_in_sync_of(record, self.state.replication_settings(topic))
        leader_state = before_leading = replica.leading
        now_s = self.loop.time()
        if leader_state is None or replica.stored.log.leader_epoch != record.leader_epoch:
            if replica.fetches_from != NO_BROKER:
                replica.fetches_from = NO_BROKER
                self.fetchers.follow(replica)
            if leader_state is not None:
                replica.stop_leading("the leader epoch has changed")
                self.fetch_sessions.remove_partition(replica.partition_id)
            self.server.due += self.waits.pop_partition(replica.partition_id)
            self.repaired.clear(replica.partition_id)
            self.load_producer_state(replica)
            leader_state = replica.become_leader(
                registration.broker_id,
                min_in_sync=minimum,
                lag_s_max=self.config.replica_lag_ms_max / 1000,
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
            self.schedule_sync(replica)
        publish_high_watermark(self, replica)

    def _rewind(self, replica: Replica, topic: TopicRecord) -> bool:
        """Truncate the records that a cluster link has discarded; return False if they remain."""
        if (copy := topic.copy) is None:
            return True
        try:
            for drop in copy.all_drops:
                if drop.partition == replica.partition:
                    replica.stored.erase(drop.ranges, drop.first_epoch)
            if (cut := copy.cuts.get(replica.partition)) is not None:
                replica.stored.rewind(cut.offset, cut.first_epoch)
                if self._has_stale_start(replica, is_rewinding=copy.state == REWINDING):
                    replica.stored.truncate(cut.offset)
        except StorageError as error:
            self.storage.record_failure("rewind", error)
            self.rewind_failed = True
            return False
        return True

    def _has_stale_start(self, replica: Replica, *, is_rewinding: bool) -> bool:
        """Whether an empty replica may start after remote records that a link has discarded.

        A rebuilt replica without records has no leader epochs that would show this.
        """
        log = replica.stored.log
        if self.state.tier is None or replica.stored.epochs.epochs or not self.is_caught_up:
            return False
        if is_rewinding:
            return True
        has_gap = log.next_offset > max(log.deleted_to, log.remote.end_offset if log.remote else 0)
        return has_gap and self.config.node_id not in replica.record.in_sync

    def _continue_remote(self, replica: Replica) -> bool:
        """Fit a newly elected replica's log to the remote log; return whether that is done."""
        log = replica.stored.log
        if replica.leading or replica.record.leader != self.config.node_id:
            return True
        try:
            if log.next_offset == 0 and (end := self._rebuilt_end(replica)):
                replica.stored.truncate_fully(end)
            if log.remote is None:
                return True
            if continues := continues_remote(replica.stored):
                log.advance_high_watermark(log.remote.end_offset)
            if not continues or replica.partition_id in self.repaired.ids:
                self.fetchers.rescues.restart_log(replica)
                return False
        except StorageError as error:
            self.storage.record_failure("rewind", error)
            self.rewind_failed = True
            return False
        return True

    def _rebuilt_end(self, replica: Replica) -> int:
        """Where an empty log begins after `tier rebuild`, unless a link has rewound it since."""
        end = self.state.rebuilt_ends.get(replica.partition_id, 0)
        return end if end and self.state.topics[replica.topic].copy is None else 0

    def load_producer_state(self, replica: Replica) -> None:
        """Load a leader's producer state; on failure, list it in `missing_producer_state`."""
        try:
            replica.stored.rebuild_producer_state()
        except StorageError as error:
            self.missing_producer_state[replica.partition_id] = replica
            self.storage.record_failure("lead", error)
        else:
            self.missing_producer_state.pop(replica.partition_id, None)

    def _drop(self, partition_ids: list[int]) -> None:
        """Drop the replicas of partitions that were deleted or reassigned.

        Their records are deleted at once, unless this broker is still replaying old metadata. Then
        `remove_stray_partitions` deletes them later.
        """
        local_ids = [each for each in partition_ids if each in self.replicas]
        closed = []
        for partition_id in local_ids:
            closed.append(replica := self.replicas.pop(partition_id))
            self.logs.pop((replica.topic, replica.partition), None)
            self.missing_producer_state.pop(partition_id, None)
            replica.stop_leading("this broker no longer holds the partition")
            if replica.fetches_from != NO_BROKER:
                replica.fetches_from = NO_BROKER
                self.fetchers.follow(replica)
        self.fetch_sessions.remove_partitions(local_ids)
        self._on_dropped(local_ids)
        self._dropped_id_max = max([self._dropped_id_max, *local_ids])
        if local_ids and self.is_caught_up:
            self._remove_records(local_ids)
        while len(closed) > SLICE_PARTITIONS:
            self.backlog.add(partial(self._release, closed[-SLICE_PARTITIONS:]))
            del closed[-SLICE_PARTITIONS:]
        self._release(closed)

    def _release(self, closed: list[Replica]) -> None:
        """Free dropped replicas, and wake the fetches that wait for them."""
        for replica in closed:
            replica.stored.producers.clear()
            self.server.due += self.waits.pop_partition(replica.partition_id)
        self.server.flush_soon()

    def remove_stray_partitions(self) -> None:
        """Delete the records of partitions that are not assigned to this broker.

        Call this only when `is_caught_up` is true. Records under partition ids that the metadata
        never allocated are kept, because they show that the metadata has lost entries. Below
        cluster level 3 those records are deleted too, because a new topic would reuse their id,
        unless a recovery has skipped that id.
        """
        cluster = self.state.cluster
        unknown = self.store.partition_ids(self.replicas)
        unknown = [each for each in unknown if not cluster.has_skipped(each)]
        if cluster.level >= Feature.LOG_COMPARISON.level:
            unknown = list(filter(cluster.has_allocated, unknown))
        if unknown:
            self.cluster_logger.info("reclaim", "records of other brokers' partitions removed",
                             partitions=len(unknown))  # fmt: skip
            self._remove_records(unknown)

    def _remove_records(self, partition_ids: list[int]) -> None:
        self.reassigned_ids.update(each for each in partition_ids if each in self.state.remote_logs)
        self.delete_logs([each for each in partition_ids if each not in self.reassigned_ids])

    def delete_logs(self, partition_ids: list[int]) -> None:
        """Delete the stored logs of partitions that have no replica here."""
        batch = WriteBatch()
        for partition_id in partition_ids:
            self.store.tail.invalidate(partition_id)
        # A topic's partitions have consecutive ids, so a few ranges cover all of them.
        for _, run in groupby(enumerate(sorted(partition_ids)), lambda each: each[1] - each[0]):
            ids = [partition_id for _, partition_id in run]
            batch.delete_range(partition_prefix(ids[0]), partition_prefix(ids[-1] + 1))
            for key in _STATE_KEYS:
                if len(ids) > SLICE_PARTITIONS:
                    batch.delete_range(key(ids[0]), key(ids[-1] + 1))
                else:  # range tombstones slow down reads
                    for partition_id in ids:
                        batch.delete(key(partition_id))
        try:
            self.store.tree.write(batch)
        except StorageError as error:
            self.may_have_strays = True
            self.storage.record_failure("reclaim", error)

    # --- in-sync replicas ----------------------------------------------------------------------

    def can_serve_follower_reads(self, replica: Replica) -> bool:
        """Whether consumers may read from a replica that follows (KIP-392).

        Reads are allowed while the local metadata lists the replica as in sync, and this broker has
        recently heard from its leader and from the controller. The follower's high watermark may be
        stale, but everything below it is committed.
        """
        registration = self.registration
        return (
            registration is not None
            and replica.fetches_from != NO_BROKER
            and registration.broker_id in replica.record.proven
            and not self.is_lease_expired()
            and self.fetchers.has_leader_contact(replica)
        )

    def live_isr_count(self, replica: Replica) -> int:
        """Count the partition's live in-sync replicas, including the leader."""
        brokers, node_id = self.state.brokers, self.config.node_id
        count = 0
        for broker_id in replica.record.in_sync:
            broker = brokers.get(broker_id)
            if broker is not None:
                # A broker that is low on disk space still replicates the coordination log.
                copies = replica.topic == COORDINATION_TOPIC and broker.is_fallback_leader
                count += broker_id == node_id or broker.is_isr_eligible or copies
        return count

    # --- syncing ---------------------------------------------------------------------------------

    def _when_synced(self, callback: Callable[[Exception | None], None]) -> bool:
        tree = self.store.tree
        if is_unsynced := tree.durable_sequence < tree.last_sequence:
            self.durability.when_durable(tree.last_sequence, callback)
        return is_unsynced

    def schedule_sync(self, replica: Replica) -> None:
        """Advance the leader's own durable offset once its writes so far are synced.

        Appends share the latest callback if its sync has not begun, or if no write came after it.
        """
        leader_state, durability = replica.leading, self.durability
        if leader_state is None:
            return
        pending = self._pending_sync
        if pending is None or (
            (pending.number is None or pending.number != durability.next_sync)
            and pending.sequence != self.store.tree.last_sequence
        ):
            pending = self._pending_sync = _PendingSync(self.store.tree.last_sequence)
            durability.when_durable(pending.sequence, partial(self._complete_sync, pending))
            pending.number = durability.next_sync
        pending.written[replica] = leader_state, replica.stored.write_position()

    def _complete_sync(self, pending: _PendingSync, error: Exception | None) -> None:
        if self._pending_sync is pending:
            self._pending_sync = None
        remaining = iter(pending.written.items())
        try:
            for replica, (leader_state, written) in remaining:
                if error is not None:
                    assert isinstance(error, StorageError)
                    _, detail = self.storage.record_failure("sync", error)
                    if replica.leading is not leader_state:
                        continue
                    if leader_state.followers or replica.topic == COORDINATION_TOPIC:
                        replica.stop_leading(detail)
                    else:  # the only replica keeps serving reads, and commits nothing more
                        replica.fail_waiters(detail)
                elif replica.leading is leader_state:
                    replica.stored.mark_durable(written)
                    leader_state.record_sync(written.end)
                    publish_high_watermark(self, replica)
        finally:  # a failing callback must not stop the commits of other partitions
            for replica, _ in remaining:
                self.schedule_sync(replica)


# --- committing ----------------------------------------------------------------------------------


def after_append(node: Node, replica: Replica, size_bytes: int) -> None:
    """Start to replicate and sync an append. Without followers, make it readable at once.

    Args:
        node: This broker.
        replica: The partition; this broker leads it.
        size_bytes: The size of the appended batches.
    """
    leader_state, log = replica.leading, replica.stored.log
    assert leader_state is not None
    leader_state.record_append(log.next_offset)
    if leader_state.followers:
        node.schedule_sync(replica)
        node.fetch_sessions.on_append(log.partition_id)
        node.backpressure.record_append(leader_state, size_bytes)
    else:
        log.high_watermark = log.next_offset
        node.server.due += node.waits.on_new_bytes(log.partition_id)


def call_when_committed(
    node: Node, replica: Replica, offset: int, callback: Callable[[str | None], None]
) -> CommitWaiter:
    """Call back when everything before ``offset`` is committed: see `Replica.when_committed`."""
    waiting = replica.when_committed(offset, callback)
    if replica.leading is not None and not replica.leading.followers:
        node.schedule_sync(replica)
    return waiting


def publish_high_watermark(node: Node, replica: Replica) -> None:
    """Expose committed records to consumers, and complete the requests that wait for them."""
    leader_state = replica.leading
    if leader_state is None:
        return
    log = replica.stored.log
    has_moved = log.advance_high_watermark(
        leader_state.high_watermark
    )  # first: callbacks use the log
    if replica.waiting:
        replica.committed(leader_state.high_watermark)
    if has_moved:
        node.fetch_sessions.watermark_moved(log.partition_id)
        wake_fetches(node, log)


def wake_fetches(node: Node, log: PartitionLog) -> None:
    """Wake the fetches that wait on a log whose high watermark has advanced."""
    node.server.due += node.waits.on_new_bytes(log.partition_id)
    node.server.flush_soon()


# --- waiting for a commit, with a timeout --------------------------------------------------------


def when_committed(
    node: Node, replica: Replica, end: int, callback: Callable[[str | None], None]
) -> None:
    """Call back once: with None when everything before ``end`` is committed, or with a problem.

    Args:
        node: This broker.
        replica: A partition that this broker leads.
        end: The offset that the high watermark has to reach.
        callback: Called with None on commit, or with a reason if the outcome is unknown after at
            most `COMMIT_S`. It may be called at once.
    """
    leader_state = replica.leading
    if leader_state is not None and leader_state.high_watermark >= end:
        callback(None)
        return
    called = False

    def once(problem: str | None) -> None:
        nonlocal called
        if not called:
            called = True
            timer.cancel()
            callback(problem)

    def late() -> None:
        replica.remove_waiter(waiting)
        once("the write is not on enough replicas yet")

    timer = node.loop.call_later(COMMIT_S, late)
    waiting = call_when_committed(node, replica, end, once)


async def wait_for_commit(node: Node, replica: Replica, end: int) -> str | None:
    """Wait until the offsets before ``end`` are committed; the async form of `when_committed`."""
    future: asyncio.Future[str | None] = node.loop.create_future()

    def on_done(problem: str | None) -> None:
        if not future.done():
            future.set_result(problem)

    when_committed(node, replica, end, on_done)
    return await future
