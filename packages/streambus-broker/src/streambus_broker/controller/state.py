"""The metadata state machine: what the Raft group replicates. Pure and deterministic.

`judge` gives the changes that a command makes, or raises `RefusedError`; the state stays as it is.
`adopt` makes the changes the state. All brokers do both, in the order of the metadata log. Each
subject has a module that decides what its commands mean: `topics`, `registering`, `in_sync`,
`reassignment`, `replacing`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any

import msgpack

from streambus_broker.controller import (
    acls,
    backup,
    cluster_version,
    election,
    in_sync,
    join_tokens,
    link_commands,
    links,
    placement,
    quotas,
    reassignment,
    registration,
    replacing,
    schemas,
    topic_defaults,
    topics,
    users,
)
from streambus_broker.controller import commands as c
from streambus_broker.controller.acls import Acl, Acls
from streambus_broker.controller.backup import BackupRecord
from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.changes import Changes, with_partitions
from streambus_broker.controller.grants import Grant, alter
from streambus_broker.controller.join_tokens import JoinToken
from streambus_broker.controller.link_records import LinkRecord
from streambus_broker.controller.records import ClusterRecord, PartitionRecord, TopicRecord
from streambus_broker.controller.schemas import Schemas
from streambus_broker.controller.topic_defaults import NO_DEFAULTS, TopicDefaults
from streambus_broker.controller.truncations import Truncation, with_truncations
from streambus_broker.controller.users import Users
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.controller.commands import Command
    from streambus_broker.controller.truncations import Truncations

SNAPSHOT_VERSION = 1


class Placed(NamedTuple):
    """A partition and where it belongs."""

    topic: TopicRecord
    number: int
    record: PartitionRecord


@dataclass(slots=True)
class ClusterState:
    """All metadata of the cluster.

    Attributes:
        cluster: The cluster's id, level and counters.
        topics: Every topic, by name.
        brokers: Every broker that ever registered and was not removed.
        next_producer_id: The first producer id not yet handed out.
        settings: Settings of the whole cluster that differ from the brokers' own.
        topic_defaults: The defaults of topic settings, and the flags that they come from.
        grants: The grants of each user and role.
        acls: The ACLs that Kafka's clients have created.
        users: Everybody with a password.
        join_tokens: The tokens with which new brokers may join.
        removed: The storage id of each removed broker. It cannot rejoin with that data directory.
        quotas: The per-broker quotas of users and roles, and the default quota.
        revoked: Owner → second since 1970; certificates that were made before are refused.
        audited: For each broker, the number and hash of the newest audit entry that it has
            reported.
        stamps: For each broker, the newest stamp that is durable in its data directory.
        schemas: The contents of the schema registry.
        backup: Where the cluster is backed up to; None for nowhere.
        backup_writers: For each place of a backup, the recent ids under which this cluster wrote.
        links: The links by which this cluster copies topics of others, by name.
        truncations: Where partitions may have lost committed records, by partition id.
        index: Position in the log of the last command.
        changed_index: As ``index``, but stamps and refused commands do not count.
    """

    cluster: ClusterRecord = field(default_factory=ClusterRecord)
    topics: dict[str, TopicRecord] = field(default_factory=dict)
    brokers: dict[int, BrokerRecord] = field(default_factory=dict)
    next_producer_id: int = 1
    settings: dict[str, int | str] = field(default_factory=dict)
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
    truncations: Truncations = field(default_factory=dict)
    acls: Acls = field(default_factory=Acls)
    index: int = 0
    changed_index: int = field(default=0, compare=False)

    # --- questions -----------------------------------------------------------------------------

    @property
    def partition_count(self) -> int:
        """Partitions of all topics together."""
        return sum(len(topic.partitions) for topic in self.topics.values())

    @property
    def offline_count(self) -> int:
        """The number of partitions without a leader."""
        return sum(
            record.leader < 0 for topic in self.topics.values() for record in topic.partitions
        )

    @property
    def has_only_topics(self) -> bool:
        """Whether clients have made nothing but topics; groups live in an internal topic."""
        made = (self.settings, self.grants, self.quotas, self.users.passwords, self.links)
        internal = any(name.startswith("__") for name in self.topics)
        return not (any(made) or self.acls or internal or self.schemas.revision or self.backup)

    @property
    def registrations(self) -> dict[int, int]:
        """The epoch of each registered broker that is not fenced."""
        return {each.broker_id: each.epoch for each in self.brokers.values() if not each.fenced}

    @property
    def living(self) -> set[int]:
        """The registered brokers that are not fenced."""
        return {each.broker_id for each in self.brokers.values() if not each.fenced}

    @property
    def able(self) -> set[int]:
        """Brokers that may be made leaders."""
        return {each.broker_id for each in self.brokers.values() if each.leads}

    def electable(self, changed: BrokerRecord | None = None) -> election.Electable:
        """The brokers that may lead, with ``changed`` in place of that broker's record."""
        brokers = dict(self.brokers)
        if changed is not None:
            brokers[changed.broker_id] = changed
        return election.Electable.of(brokers.values())

    def broker(self, broker_id: int) -> BrokerRecord:
        """A broker.

        Raises:
            RefusedError: It is unknown.
        """
        broker = self.brokers.get(broker_id)
        if broker is None:
            raise RefusedError(
                ErrorCode.UNKNOWN_BROKER, f"there is no broker {broker_id} in this cluster"
            )
        return broker

    def registered_broker(self, broker_id: int, epoch: int) -> BrokerRecord:
        """The broker, if ``epoch`` names its present registration.

        Raises:
            RefusedError: It is unknown, or the registration is over.
        """
        broker = self.brokers.get(broker_id)
        if broker is None or broker.epoch != epoch or broker.fenced:
            raise RefusedError(
                ErrorCode.STALE_BROKER_EPOCH,
                f"broker {broker_id} has no registration {epoch}; it has to register again",
            )
        return broker

    def broker_asking(self, broker_id: int, epoch: int, incarnation: bytes) -> BrokerRecord:
        """The broker that made a request, if that names its present registration.

        Raises:
            RefusedError: The registration is over (STALE_BROKER_EPOCH), or not known here yet
                (OFFSET_NOT_AVAILABLE). In the second case the broker has to retry: registering
                again would cost it its leaderships.
        """
        if epoch > self.index:
            raise RefusedError(
                ErrorCode.OFFSET_NOT_AVAILABLE,
                f"registration {epoch} of broker {broker_id} is not known here yet; ask again",
            )
        broker = self.registered_broker(broker_id, epoch)
        if broker.incarnation != incarnation:
            raise RefusedError(ErrorCode.STALE_BROKER_EPOCH, f"this is not broker {broker_id}")
        return broker

    def topic(self, name: str) -> TopicRecord:
        """A topic.

        Raises:
            RefusedError: There is none.
        """
        topic = self.topics.get(name)
        if topic is None:
            raise RefusedError(ErrorCode.UNKNOWN_TOPIC, f"topic {name!r} does not exist")
        return topic

    def partition(self, topic: str, number: int) -> PartitionRecord:
        """A partition.

        Raises:
            RefusedError: There is none.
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
        """The min_insync_replicas in force for a partition."""
        return election.min_in_sync_of(topic.partitions[number], topic.overrides)

    # --- changes -------------------------------------------------------------------------------

    def judge(self, index: int, command: Command) -> Changes:
        """Judge the command at ``index`` of the log; the state stays as it is.

        Raises:
            RefusedError: It cannot be carried out.
        """
        if isinstance(command, c.RegisterBroker):
            return registration.register(self, index, command)
        return _JUDGES[type(command)](self, command)

    def plan(self, command: Any) -> Changes:
        """Compute a command's changes without applying them; for dry runs.

        Raises:
            RefusedError: It could not be carried out.
        """
        return self.judge(self.index + 1, command)

    def adopt(self, changes: Changes) -> None:
        """Apply the changes that `judge` returned."""
        if changes.restored is not None:
            self.become(changes.restored)
            return
        for topic in changes.topics:
            self.topics[topic.name] = topic
        for name in changes.deleted:
            del self.topics[name]
        if changes.cluster is not None:
            self.cluster = changes.cluster
        for broker in changes.brokers:
            self.brokers[broker.broker_id] = broker
            self.removed.pop(broker.broker_id, None)
        for broker_id in changes.removed:
            self.removed[broker_id] = self.brokers.pop(broker_id).storage_id
        if changes.settings is not None:
            self.settings = changes.settings
        if changes.topic_defaults is not None:
            self.topic_defaults = changes.topic_defaults
        if changes.grants is not None:
            self.grants = changes.grants
        if changes.acls is not None:
            self.acls = changes.acls
        if changes.quotas is not None:
            self.quotas = changes.quotas
        if changes.revoked is not None:
            self.revoked = changes.revoked
        if changes.audited is not None:
            self.audited = changes.audited
        if changes.truncations is not None:
            self.truncations = changes.truncations
        if changes.stamps is not None:
            self.stamps = changes.stamps
        if changes.users is not None:
            self.users = changes.users
        if changes.join_tokens is not None:
            self.join_tokens = changes.join_tokens
        if changes.schemas is not None:
            self.schemas.adopt(changes.schemas)
        if changes.backup is not None:
            self.backup = changes.backup[0] if changes.backup else None
        if changes.backup_writers is not None:
            self.backup_writers = changes.backup_writers
        if changes.links is not None:
            self.links = changes.links
        if changes.next_producer_id is not None:
            self.next_producer_id = changes.next_producer_id

    def _form(self, command: c.FormCluster) -> Changes:
        if self.cluster.cluster_id:
            return Changes(answer=self.cluster.cluster_id)
        cluster = self.cluster._replace(cluster_id=command.cluster_id, level=command.level)
        return Changes(cluster=cluster, answer=command.cluster_id)

    def _reassign(self, command: c.Reassign) -> Changes:
        changed: dict[str, dict[int, PartitionRecord]] = {}
        electable = self.electable()
        for name, number, target in command.moves:
            record = changed.get(name, {}).get(number) or self.partition(name, number)
            overrides = self.topics[name].overrides
            if target is None:
                moved = reassignment.cancel(record, electable, overrides)
            else:
                reassignment.check_target(target, self.brokers)
                moved = reassignment.begin(record, target, electable, overrides)
            changed.setdefault(name, {})[number] = moved
        return Changes(
            tuple(
                with_partitions(replace(self.topics[name], grows=False), records)
                for name, records in changed.items()
            )
        )

    def _elect(self, command: c.ElectLeaders) -> Changes:
        electable, living = self.electable(), self.living
        chosen = None if command.partitions is None else set(command.partitions)
        for name, number in command.partitions or ():
            self.partition(name, number)
        fullest = {(name, number): broker_id for name, number, broker_id in command.fullest}
        if gone := set(fullest.values()) - living:
            detail = f"broker {min(gone)} has the fullest log, but was fenced just now; try again"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        warnings: list[str] = []
        elected = 0
        reported = dict(zip(fullest, command.log_ends, strict=False))
        ends: dict[int, int] = {}

        def change(placed: Placed) -> PartitionRecord:
            nonlocal elected
            record = placed.record
            name = placed.topic.name
            if chosen is not None and (name, placed.number) not in chosen:
                return record
            leader = election.choose_leader(record, electable)
            is_compared = not fullest or (name, placed.number) in fullest
            if command.unclean and is_compared and leader < 0 and record.leader < 0:
                ranked = [*reassignment.settled(record), *record.adding]
                ranked.sort(key=lambda each: each != fullest.get((name, placed.number)))
                leader = next((each for each in ranked if each in living), -1)
                if leader >= 0:
                    record = record._replace(in_sync=(leader,), unproven=())
                    if (name, placed.number) in reported:
                        ends[record.partition_id] = reported[name, placed.number]
                    warnings.append(
                        f"unclean election: broker {leader} leads {name}[{placed.number}] although"
                        " it was not in sync; acknowledged records may be lost"
                    )
            if leader < 0 or leader == record.leader:
                return record
            if record.leader >= 0 and leader not in electable.able:
                return record
            if record.leader in electable.able and leader != record.replicas[0]:
                return record  # not the preferred one: moving would gain nothing
            elected += 1
            led = election.with_leader(record, leader)
            return reassignment.finish(led, electable, placed.topic.overrides)

        changed = self.each_partition(change)
        lost = with_truncations(self.truncations, self.topics.values(), ends) if ends else None
        return Changes(changed, truncations=lost, answer=elected, warnings=tuple(warnings))

    def _take_ids(self, command: c.TakeProducerIds) -> Changes:
        first = self.next_producer_id
        return Changes(next_producer_id=first + command.count, answer=first)

    def _set_vote(self, command: c.SetVote) -> Changes:
        broker = self.broker(command.broker_id)._replace(vote=command.wanted)
        return Changes(brokers=(broker,))

    def _set_settings(self, command: c.SetClusterSettings) -> Changes:
        settings = {**self.settings}
        for key, value in command.settings:
            if value is None:
                settings.pop(key, None)
            else:
                settings[key] = value
        return Changes(settings=settings)

    def _revoke(self, command: c.RevokeCertificates) -> Changes:
        return Changes(revoked=self.revoked | {command.owner: command.time_s})

    def _note_audit(self, command: c.NoteAudit) -> Changes:
        return Changes(audited=self.audited | {command.broker_id: (command.number, command.seal)})

    # --- parts ---------------------------------------------------------------------------------

    def loads(self) -> list[placement.Load]:
        """The loads of the brokers that may take new replicas, including dead ones."""
        takers = (
            (each.broker_id, each.rack, each.leads)
            for each in self.brokers.values()
            if each.takes_replicas
        )
        return placement.measure(
            takers,
            (record.replicas for topic in self.topics.values() for record in topic.partitions),
        )

    def each_partition(
        self, change: Callable[[Placed], PartitionRecord]
    ) -> tuple[TopicRecord, ...]:
        """Pass every partition to ``change``; return the topics that changed."""
        altered_topics = []
        for topic in self.topics.values():
            changed = {}
            for number, record in enumerate(topic.partitions):
                altered = change(Placed(topic, number, record))
                if altered is not record:
                    changed[number] = altered
            if changed:
                altered_topics.append(with_partitions(topic, changed))
        return tuple(altered_topics)

    # --- snapshots -----------------------------------------------------------------------------

    def encode(self) -> bytes:
        """The whole state as bytes."""
        cluster = self.cluster
        packed: bytes = msgpack.packb(
            [
                SNAPSHOT_VERSION,
                self.index,
                [
                    cluster.cluster_id,
                    cluster.next_partition_id,
                    cluster.level,
                    cluster.epochs_from,
                    *cluster.skipped_ids,
                ],
                [broker.row() for broker in self.brokers.values()],
                [topic.encode() for topic in self.topics.values()],
                self.next_producer_id,
                self.settings,
                self.removed,
                self.grants,
                self.audited,
                self.quotas,
                self.users.row(),
                self.revoked,
                self.join_tokens,
                self.schemas.row(),
                self.backup,
                self.links,
                self.stamps,
                self.backup_writers,
                self.topic_defaults,
                list(self.acls),
                self.truncations,
            ]
        )
        return packed

    def become(self, other: ClusterState) -> None:
        """Take over the contents of another state, which must not be used afterwards."""
        for name in (each.name for each in fields(ClusterState)):
            setattr(self, name, getattr(other, name))

    def load(self, data: bytes) -> None:
        """Replace the state with the output of `encode`.

        Raises:
            ValueError: The data is from a later release, or is not a snapshot.
        """
        try:
            row = msgpack.unpackb(data, strict_map_key=False)
            version, index, cluster, brokers, stored, next_producer_id, settings, removed = row[:8]
            if version != SNAPSHOT_VERSION:
                raise ValueError(f"version {version}, this broker reads {SNAPSHOT_VERSION}")
            decoded = [TopicRecord.decode(topic) for topic in stored]
            records = [BrokerRecord.from_row(row) for row in brokers]
            self.cluster = ClusterRecord(*cluster[:4])._replace(
                skipped_ids=tuple((first, last) for first, last in cluster[4:])
            )
            if len(cluster) == 2:  # a snapshot of format 1, which had no level: see `format_1`
                self.cluster = self.cluster._replace(level=0)
            granted = row[8] if len(row) > 8 else {}
            self.grants = {user: tuple(map(Grant._make, each)) for user, each in granted.items()}
            audited = row[9] if len(row) > 9 else {}
            self.audited = {int(broker): (each[0], each[1]) for broker, each in audited.items()}
            self.quotas = row[10] if len(row) > 10 else {}
            self.users = Users.from_row(row[11]) if len(row) > 11 else Users()
            self.revoked = row[12] if len(row) > 12 else {}
            tokens = row[13] if len(row) > 13 else {}
            self.schemas = Schemas.from_row(row[14]) if len(row) > 14 else Schemas()
            self.join_tokens = {name: JoinToken._make(each) for name, each in tokens.items()}
            saved_to = row[15] if len(row) > 15 else None
            self.backup = None if saved_to is None else BackupRecord._make(saved_to)
            linked = row[16] if len(row) > 16 else {}
            self.links = {name: LinkRecord.from_row(each) for name, each in linked.items()}
            self.stamps = dict(row[17]) if len(row) > 17 else {}
            writers = row[18] if len(row) > 18 else {}
            self.backup_writers = {url: tuple(each) for url, each in writers.items()}
            self.topic_defaults = TopicDefaults.from_row(row[19]) if len(row) > 19 else NO_DEFAULTS
            self.acls = Acls(map(Acl._make, row[20] if len(row) > 20 else ()))
            lost = row[21] if len(row) > 21 else {}
            self.truncations = {key: tuple(map(Truncation._make, lost[key])) for key in lost}
        except (TypeError, ValueError, IndexError, msgpack.UnpackException) as exc:
            raise ValueError(f"not a snapshot of the metadata: {exc}") from exc
        self.index, self.changed_index, self.next_producer_id = index, index, next_producer_id
        self.settings, self.removed = dict(settings), dict(removed)
        self.brokers = {record.broker_id: record for record in records}
        self.topics = {topic.name: topic for topic in decoded}


_JUDGES: dict[type, Callable[..., Changes]] = {
    c.FormCluster: ClusterState._form,
    c.FenceBroker: registration.fence,
    c.LeaveBroker: registration.leave,
    c.SetMaintenance: registration.maintain,
    c.SetReadOnly: registration.set_read_only,
    c.NoteStamp: registration.note_stamp,
    c.RemoveBroker: registration.remove,
    c.AlterInSync: in_sync.alter,
    c.AlterInSyncs: in_sync.alter_many,
    c.Reassign: ClusterState._reassign,
    c.SetReplicationFactor: topics.set_factor,
    c.ElectLeaders: ClusterState._elect,
    c.ElectByLogs: in_sync.elect_by_logs,
    c.TakeProducerIds: ClusterState._take_ids,
    c.SetVote: ClusterState._set_vote,
    c.SetClusterSettings: ClusterState._set_settings,
    c.ReportTopicDefaults: topic_defaults.note,
    c.SetLevel: cluster_version.set_level,
    c.AlterGrants: alter,
    c.AlterAcls: acls.alter,
    c.AlterQuota: quotas.alter,
    c.RevokeCertificates: ClusterState._revoke,
    c.NoteAudit: ClusterState._note_audit,
    c.SetPassword: users.set_password,
    c.AlterCredentials: users.alter_credentials,
    c.RemoveUser: users.remove,
    c.AddJoinToken: join_tokens.add,
    c.UseJoinToken: join_tokens.use,
    c.ChangeSchemas: schemas.change,
    c.ReplaceBroker: replacing.begin,
    c.CancelReplace: replacing.cancel,
    c.CreateTopic: topics.create,
    c.AlterTopic: links.alter_topic,
    c.DeleteTopic: topics.delete,
    c.SetBackup: backup.set_backup,
    c.AddBackupWriter: backup.add_writer,
    c.Restore: backup.restore,
    link_commands.SetLink: links.set_link,
    link_commands.CopyTopic: links.copy_topic,
    link_commands.ChangeCopy: links.change_copy,
    link_commands.CutCopy: links.cut_copy,
}
