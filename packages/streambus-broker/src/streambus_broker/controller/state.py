"""The cluster metadata that Raft replicates, and changes to it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any

from streambus_broker.config.features import Feature
from streambus_broker.config.processes import is_process, split_node_id
from streambus_broker.controller import election, placement
from streambus_broker.controller.acls import Acls
from streambus_broker.controller.records import (
    BackupRecord,
    ClusterRecord,
    JoinToken,
    PartitionRecord,
    RemoteLog,
    TierRecord,
    TopicRecord,
)
from streambus_broker.controller.schemas import Schemas
from streambus_broker.controller.scoped_settings import ScopedSettings
from streambus_broker.controller.snapshot import decode_snapshot, encode_snapshot
from streambus_broker.controller.topic_defaults import NO_DEFAULTS, TopicDefaults
from streambus_broker.controller.users import Users
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, FailureDomains, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.client_quotas import ClientQuotas
    from streambus_broker.controller.commands import ChangeSchemas
    from streambus_broker.controller.grants import Grant
    from streambus_broker.controller.link_records import Checkpoint, LinkRecord
    from streambus_broker.controller.truncations import Truncations


class PartitionRef(NamedTuple):
    """A partition record with its topic and partition number."""

    topic: TopicRecord
    number: int
    record: PartitionRecord


class MetadataDelta(NamedTuple):
    """A command's changes to the metadata, and its result.

    Attributes:
        topics: Topics with their new values.
        deleted: Names of deleted topics.
        cluster: The cluster record in its new form; None if it is unchanged.
        brokers: Brokers with their new values.
        removed: Ids of removed brokers.
        next_producer_id: The first id not yet handed out; None if unchanged.
        settings: The settings of the cluster; None if unchanged.
        scoped_settings: The settings of brokers and groups; None if unchanged. A change of broker
            settings also sets ``settings``.
        topic_defaults: The defaults of topic settings; None if unchanged.
        grants: The grants of all users and roles; None if unchanged.
        acls: All ACLs; None if unchanged. An ACL change also sets ``grants`` to a new object,
            because authorization caches detect changes by that object's identity.
        quotas: All native quotas; None if unchanged.
        client_quotas: All of Kafka's client quotas; None if unchanged.
        revoked: For each owner, the time before which its certificates are revoked; None if
            unchanged.
        audited: The newest known entry of each broker's audit log; None if unchanged.
        stamps: The latest generation number of each broker's data directory; None if unchanged.
        users: The users that have a password; None if unchanged.
        join_tokens: The tokens with which new brokers may join; None if unchanged.
        schemas: The change of the schemas; None if there is none.
        restored: The whole new state after a restore. The other attributes say which parts changed.
        backup: The new backup configuration, which is empty if the backup was stopped; None if
            unchanged.
        backup_writers: The writer ids of each backup repository; None if unchanged.
        links: The links to other clusters, by name; None if unchanged.
        checkpoints: The checkpoints of the atomic links; None if unchanged.
        truncations: Where partitions may have lost committed records; None if unchanged.
        tier: The new store of tiered storage, which is empty if it was stopped; None if unchanged.
        tier_owner: The owner of the store that was stopped; None if unchanged.
        remote_logs: The remote logs that changed, by partition id; a value of None removes one.
        result: The result for the proposer; any value that msgpack can encode.
        warnings: Warnings for the operator.
    """

    topics: tuple[TopicRecord, ...] = ()
    deleted: tuple[str, ...] = ()
    cluster: ClusterRecord | None = None
    brokers: tuple[BrokerRecord, ...] = ()
    removed: tuple[int, ...] = ()
    next_producer_id: int | None = None
    settings: dict[str, int | str] | None = None
    scoped_settings: ScopedSettings | None = None
    topic_defaults: TopicDefaults | None = None
    grants: dict[str, tuple[Grant, ...]] | None = None
    acls: Acls | None = None
    quotas: dict[str, Mapping[str, int]] | None = None
    client_quotas: ClientQuotas | None = None
    revoked: dict[str, int] | None = None
    audited: dict[int, tuple[int, str]] | None = None
    stamps: dict[int, int] | None = None
    users: Users | None = None
    join_tokens: dict[str, JoinToken] | None = None
    schemas: ChangeSchemas | None = None
    backup: tuple[BackupRecord, ...] | None = None
    backup_writers: dict[str, tuple[bytes, ...]] | None = None
    links: dict[str, LinkRecord] | None = None
    checkpoints: dict[str, Checkpoint] | None = None
    truncations: Truncations | None = None
    tier: tuple[TierRecord, ...] | None = None
    tier_owner: str | None = None
    remote_logs: Mapping[int, RemoteLog | None] | None = None
    restored: ClusterState | None = None
    result: Any = None
    warnings: tuple[str, ...] = ()


def with_partitions(topic: TopicRecord, changed: dict[int, PartitionRecord]) -> TopicRecord:
    """The topic with some of its partitions changed."""
    partitions = list(topic.partitions)
    for number, record in changed.items():
        partitions[number] = record
    return replace(topic, partitions=tuple(partitions))


@dataclass(slots=True)
class ClusterState:
    """All metadata of the cluster.

    Attributes:
        cluster: The cluster's id, level and counters.
        topics: Every topic, by name.
        brokers: Every broker that ever registered and was not removed.
        next_producer_id: The first producer id not yet handed out.
        settings: Settings of the whole cluster that differ from the brokers' own.
        scoped_settings: The settings of single brokers and groups.
        topic_defaults: The defaults of topic settings, and the flags that they come from.
        grants: The grants of each user and role.
        acls: The ACLs that Kafka clients have created.
        users: The users that have a password.
        join_tokens: The tokens with which new brokers may join.
        removed: The storage id of each removed broker. It cannot rejoin with that data directory.
        quotas: The per-broker quotas of users and roles, and the default quota.
        client_quotas: Kafka's client quotas, by entity.
        revoked: For each user or broker, a time in seconds since 1970. Its certificates issued
            before that time are rejected.
        audited: For each broker, the number and hash of the newest audit entry that it has
            reported.
        stamps: The latest durable generation number of each broker's data directory. It detects a
            broker that starts from an outdated copy.
        schemas: The contents of the schema registry.
        backup: The backup configuration; None if there is no backup.
        backup_writers: For each backup repository, the writer ids that this cluster has used
            recently.
        links: The links by which this cluster copies topics of others, by name.
        checkpoints: The checkpoint of each atomic link, by name; other links have no entry.
        truncations: Where partitions may have lost committed records, by partition id.
        tier: The store of tiered storage; None if there is none.
        remote_logs: The records that are in that store, by partition id.
        rebuilt_ends: The offset at which each partition continued after `tier rebuild`, by id.
        tier_owner: `TierRecord.owner` at the last `tier stop`, so that the store can be used again.
        index: Position in the log of the last command.
        changed_index: The log index of the last command, ignoring `NoteStamp` and rejected
            commands.
    """

    cluster: ClusterRecord = field(default_factory=ClusterRecord)
    topics: dict[str, TopicRecord] = field(default_factory=dict)
    brokers: dict[int, BrokerRecord] = field(default_factory=dict)
    next_producer_id: int = 1
    settings: dict[str, int | str] = field(default_factory=dict)
    scoped_settings: ScopedSettings = field(default_factory=ScopedSettings)
    topic_defaults: TopicDefaults = NO_DEFAULTS
    removed: dict[int, bytes] = field(default_factory=dict)
    grants: dict[str, tuple[Grant, ...]] = field(default_factory=dict)
    quotas: dict[str, Mapping[str, int]] = field(default_factory=dict)
    revoked: dict[str, int] = field(default_factory=dict)
    audited: dict[int, tuple[int, str]] = field(default_factory=dict)
    stamps: dict[int, int] = field(default_factory=dict)
    users: Users = field(default_factory=Users)
    join_tokens: dict[str, JoinToken] = field(default_factory=dict)
    schemas: Schemas = field(default_factory=Schemas)
    backup: BackupRecord | None = None
    backup_writers: dict[str, tuple[bytes, ...]] = field(default_factory=dict)
    links: dict[str, LinkRecord] = field(default_factory=dict)
    checkpoints: dict[str, Checkpoint] = field(default_factory=dict)
    truncations: Truncations = field(default_factory=dict)
    acls: Acls = field(default_factory=Acls)
    client_quotas: ClientQuotas = field(default_factory=dict)
    tier: TierRecord | None = None
    remote_logs: dict[int, RemoteLog] = field(default_factory=dict)
    rebuilt_ends: dict[int, int] = field(default_factory=dict)
    tier_owner: str = ""
    index: int = 0
    changed_index: int = field(default=0, compare=False)

    # --- queries -------------------------------------------------------------------------------

    @property
    def partition_count(self) -> int:
        """The total number of partitions in all topics."""
        return sum(len(topic.partitions) for topic in self.topics.values())

    @property
    def offline_count(self) -> int:
        """The number of partitions without a leader."""
        return sum(
            record.leader < 0 for topic in self.topics.values() for record in topic.partitions
        )

    @property
    def has_only_topics(self) -> bool:
        """Whether topics are the only resources that clients have created.

        Consumer groups are stored in an internal topic.
        """
        made = (
            self.settings,
            self.grants,
            self.quotas,
            self.client_quotas,
            self.scoped_settings,
            self.users.passwords,
            self.links,
            self.tier,
        )
        internal = any(name.startswith("__") for name in self.topics)
        return not (any(made) or self.acls or internal or self.schemas.revision or self.backup)

    @property
    def registrations(self) -> dict[int, int]:
        """The epoch of each registered broker that is not fenced."""
        return {each.broker_id: each.epoch for each in self.brokers.values() if not each.fenced}

    @property
    def live_brokers(self) -> set[int]:
        """The registered brokers that are not fenced."""
        return {each.broker_id for each in self.brokers.values() if not each.fenced}

    @property
    def eligible_brokers(self) -> set[int]:
        """Brokers that may be made leaders."""
        return {each.broker_id for each in self.brokers.values() if each.can_lead}

    def electable(self, changed: BrokerRecord | None = None) -> election.Electable:
        """The brokers that may lead, assuming that the broker record ``changed`` is applied."""
        brokers = dict(self.brokers)
        if changed is not None:
            brokers[changed.broker_id] = changed
        return election.Electable.of(brokers.values())

    def broker(self, broker_id: int) -> BrokerRecord:
        """Look up a broker by id.

        Raises:
            RefusedError: The broker is unknown.
        """
        broker = self.brokers.get(broker_id)
        if broker is None:
            raise RefusedError(
                ErrorCode.UNKNOWN_BROKER, f"there is no broker {broker_id} in this cluster"
            )
        return broker

    def owner(self, broker_id: int) -> int:
        """The node id of a process's host; for any other broker, its own id."""
        record = self.brokers.get(broker_id)
        is_single = record is not None and not is_process(broker_id, record.host_id)
        return broker_id if is_single else split_node_id(broker_id)[0]

    def registered_broker(self, broker_id: int, epoch: int) -> BrokerRecord:
        """The broker, if ``epoch`` names its current registration.

        Raises:
            RefusedError: The broker is unknown, or the registration has ended.
        """
        broker = self.brokers.get(broker_id)
        if broker is None or broker.epoch != epoch or broker.fenced:
            raise RefusedError(
                ErrorCode.STALE_BROKER_EPOCH,
                f"broker {broker_id} is not registered with epoch {epoch}; it must register again",
            )
        return broker

    def requesting_broker(self, broker_id: int, epoch: int, incarnation: bytes) -> BrokerRecord:
        """Return the broker that sent a request, if the request has its current epoch.

        Raises:
            RefusedError: The registration has ended (STALE_BROKER_EPOCH), or is not known here yet
                (OFFSET_NOT_AVAILABLE). In the second case the broker has to retry: registering
                again would cost it its leaderships.
        """
        if epoch > self.index:
            raise RefusedError(
                ErrorCode.OFFSET_NOT_AVAILABLE,
                f"registration {epoch} of broker {broker_id} is not known here yet; retry",
            )
        broker = self.registered_broker(broker_id, epoch)
        if broker.incarnation != incarnation:
            raise RefusedError(
                ErrorCode.STALE_BROKER_EPOCH,
                f"the sender is not the process that is registered as broker {broker_id}",
            )
        return broker

    def topic(self, name: str) -> TopicRecord:
        """Look up a topic by name.

        Raises:
            RefusedError: It does not exist.
        """
        topic = self.topics.get(name)
        if topic is None:
            raise RefusedError(ErrorCode.UNKNOWN_TOPIC, f"topic {name!r} does not exist")
        return topic

    def find_partition(self, topic: str, number: int) -> PartitionRecord | None:
        """Look up a partition; None if it or its topic does not exist."""
        known = self.topics.get(topic)
        return known.partitions[number] if known and 0 <= number < len(known.partitions) else None

    def partition(self, topic: str, number: int) -> PartitionRecord:
        """Look up a partition by topic and number.

        Raises:
            RefusedError: It does not exist.
        """
        known = self.topic(topic)
        if not 0 <= number < len(known.partitions):
            raise RefusedError(
                ErrorCode.UNKNOWN_PARTITION,
                f"topic {topic!r} has no partition {number}; it has 0 to"
                f" {len(known.partitions) - 1}",
            )
        return known.partitions[number]

    def min_in_sync(self, topic: TopicRecord, number: int) -> int:
        """The min_insync_replicas in effect for a partition."""
        return election.min_in_sync_of(topic.partitions[number], self.replication_settings(topic))

    def replication_settings(self, topic: TopicRecord) -> dict[str, int | bool | str]:
        """A topic's own settings, and the min_insync_replicas that it inherits from the cluster."""
        minimum = self.scoped_settings.min_in_sync
        if minimum == -1 or topic.name == COORDINATION_TOPIC:
            return topic.overrides
        return {"min_insync_replicas": minimum, **topic.overrides}

    # --- changes -------------------------------------------------------------------------------

    def adopt(self, changes: MetadataDelta) -> None:
        """Apply the changes that `state_machine.evaluate` returned."""
        if changes.restored is not None:
            self.replace_with(changes.restored)
            return
        for name in _REPLACED:
            if (value := getattr(changes, name)) is not None:
                setattr(self, name, value)
        for topic in changes.topics:
            self.topics[topic.name] = topic
        for name in changes.deleted:
            for record in self.topics.pop(name).partitions:
                self.remote_logs.pop(record.partition_id, None)
        for broker in changes.brokers:
            self.brokers[broker.broker_id] = broker
            self.removed.pop(broker.broker_id, None)
        for broker_id in changes.removed:
            self.removed[broker_id] = self.brokers.pop(broker_id).storage_id
        if changes.schemas is not None:
            self.schemas.adopt(changes.schemas)
        if changes.backup is not None:
            self.backup = changes.backup[0] if changes.backup else None
        if changes.tier is not None:
            self.tier = changes.tier[0] if changes.tier else None
        for partition_id, remote in (changes.remote_logs or {}).items():
            if remote is None or remote.start_offset >= remote.end_offset:
                self.remote_logs.pop(partition_id, None)
            else:
                self.remote_logs[partition_id] = remote

    # --- helpers -------------------------------------------------------------------------------

    def failure_domains(self) -> FailureDomains:
        """The hosts and racks of all brokers."""
        return FailureDomains((e.broker_id, e.rack, e.host_id) for e in self.brokers.values())

    def host_count(self, brokers: Iterable[int]) -> int:
        """The number of hosts on which these brokers run."""
        return self.failure_domains().host_count(brokers)

    def placer(self, among: Iterable[int], live: Iterable[int] | None = None) -> placement.Placer:
        """Prepare to place replicas on those brokers of ``among`` that accept them.

        ``live`` overrides which brokers count as available; by default, those that can lead.
        """
        is_current = self.cluster.level >= Feature.FAILURE_DOMAINS.level
        return (placement.Placer if is_current else placement.Level6Placer)(
            self.failure_domains(),
            (each for each in among if self.brokers[each].accepts_replicas),
            self.eligible_brokers if live is None else live,
            (record.replicas for topic in self.topics.values() for record in topic.partitions),
        )

    def map_partitions(
        self, change: Callable[[PartitionRef], PartitionRecord]
    ) -> tuple[TopicRecord, ...]:
        """Pass every partition to ``change``; return the topics that changed."""
        changed: dict[str, dict[int, PartitionRecord]] = {}
        for topic in self.topics.values():
            for number, record in enumerate(topic.partitions):
                altered = change(PartitionRef(topic, number, record))
                if altered is not record:
                    changed.setdefault(topic.name, {})[number] = altered
        return self.topics_with(changed)

    def topics_with(self, new: dict[str, dict[int, PartitionRecord]]) -> tuple[TopicRecord, ...]:
        """Return the named topics with some of their partitions replaced."""
        return tuple(with_partitions(self.topics[name], records) for name, records in new.items())

    # --- snapshots -----------------------------------------------------------------------------

    def encode(self) -> bytes:
        """The whole state as bytes."""
        return encode_snapshot(self)

    def replace_with(self, other: ClusterState) -> None:
        """Take over the contents of another state, which must not be used afterwards."""
        for name in (each.name for each in fields(ClusterState)):
            setattr(self, name, getattr(other, name))

    def load(self, data: bytes) -> None:
        """Replace the state with the output of `encode`; raises as `decode` does."""
        self.replace_with(self.decode(data))

    @classmethod
    def decode(cls, data: bytes) -> ClusterState:
        """Build a state from the output of `encode`.

        Raises:
            ValueError: The data is from a later release, or is not a snapshot.
        """
        found = decode_snapshot(data)
        return cls(**found, changed_index=found["index"])


_MERGED = {"topics", "brokers", "removed", "schemas", "backup", "tier", "remote_logs"}
_REPLACED = {each.name for each in fields(ClusterState)} & set(MetadataDelta._fields) - _MERGED
"""The attributes that a `MetadataDelta` replaces as a whole."""
