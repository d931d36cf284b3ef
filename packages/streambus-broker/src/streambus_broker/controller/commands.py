"""The commands of the metadata state machine, and their encoding in the log.

A command is encoded as the msgpack array ``[version, kind, field, ...]``. Kind numbers are never
reused. New fields are appended and have defaults. A command carries everything that its outcome
depends on apart from the state itself.

A release that reads a command or a field that it does not know cannot continue. So each command and
field declares the feature that introduced it, and is proposed only once the cluster is at that
feature's level (`cluster_version`).
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, TypeVar, dataclass_transform

import msgpack

from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import SETTING_LEVELS
from streambus_protocol import pack_value

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

ExpectedSettings = tuple[tuple[str, int | bool | str | None], ...]
"""The stored values from which a change was computed; None for a setting that was unset."""

FORMAT_VERSION = 1
LEVEL_MIN, LEVEL_MAX = 1, max(*(each.level for each in Feature), *SETTING_LEVELS.values())
"""The cluster levels that this release supports. To test for a feature, use its own level."""

_CommandT = TypeVar("_CommandT")
KINDS: dict[int, type[Any]] = {}
LEVEL_OF: dict[type[Any], int] = {}
LATER_FIELDS: dict[type[Any], tuple[Any, ...]] = {}
"""For each command class, the trailing fields that were added at a later cluster level."""


def _since(feature: Feature, *, default: Any) -> Any:
    """Declare a trailing field that keeps its default until the cluster has a feature."""
    return field(default=default, metadata={"level": feature.level})


def row_of(command: Any) -> list[Any]:
    """The values of a command's fields, in their order."""
    return [getattr(command, name) for name in command.__slots__]


def _equals(one: Any, other: Any) -> bool:
    return type(one) is type(other) and row_of(one) == row_of(other)


def _hash(command: Any) -> int:
    return hash((type(command), *row_of(command)))


def _repr(command: Any) -> str:
    shown = (each.name for each in fields(command) if each.repr)
    facts = ", ".join(f"{name}={getattr(command, name)!r}" for name in shown)
    return f"{type(command).__name__}({facts})"


@dataclass_transform(frozen_default=True, field_specifiers=(field, _since))
def _command(
    number: int, feature: Feature | None = None
) -> Callable[[type[_CommandT]], type[_CommandT]]:
    """Return a class decorator that defines and registers an immutable metadata command.

    Only the type checker enforces immutability. `dataclass` would generate six methods for each
    class, which for all command classes would cost 5% of a broker's startup time. The classes
    therefore share one implementation of these methods.

    Args:
        number: The number that identifies this kind of command.
        feature: The feature that introduced it; None for the commands of level 1.
    """

    def register(command: type[_CommandT]) -> type[_CommandT]:
        assert number not in KINDS, f"kind {number} is taken"
        record = dataclass(slots=True, eq=False, repr=False)(command)
        for name, method in (("__eq__", _equals), ("__hash__", _hash), ("__repr__", _repr)):
            setattr(record, name, method)
        KINDS[number] = record
        LEVEL_OF[record] = feature.level if feature else 1
        known: Any = record
        LATER_FIELDS[record] = tuple(each for each in fields(known) if "level" in each.metadata)
        return record

    return register


@_command(1)
class FormCluster:
    """Set the id of a new cluster; repeating the command has no effect.

    Attributes:
        cluster_id: The randomly generated id of the cluster.
        level: The initial level: the newest that the bootstrapping release supports.
    """

    cluster_id: str
    level: int = _since(Feature.UPGRADES, default=1)


@_command(2)
class RegisterBroker:
    """Register a broker.

    Attributes:
        level_min: The oldest level of metadata that its release supports.
        level_max: The newest supported level. The range must overlap every other broker's.
        alone: Whether the broker's host has all metadata voters. If so, the check for another
            broker with the same node id is skipped.
        kafka_host: The host advertised to Kafka clients.
        kafka_port: The port for Kafka clients; 0 without a Kafka listener.
        is_older_copy: Whether the data directory is known to have lost records, because it is older
            than the last `NoteStamp` or was repaired.
        short_logs: The ids of the partitions whose other in-sync replicas have more records;
            ignored from level 3 on.
        stopped_cleanly: The incarnation id of the process whose clean shutdown is recorded in the
            data directory, if any.
        stamp: The data directory's generation number to record (see `NoteStamp`); 0 for none.
        unknown_id_max: The highest partition id in the broker's data directory if the metadata has
            no record of allocating that id, which indicates lost metadata; otherwise 0.
        repaired_ends: (partition id, end offset) of each log that was repaired. Sent only in a
            cluster with one host. With ``is_older_copy``, the broker stays in the ISR of those
            that have no other in-sync replica.
        listeners: The advertised listeners: see `BrokerRecord`.
        host_id: The machine that the broker shares with others, if any.
    """

    broker_id: int
    incarnation: bytes
    storage_id: bytes
    host: str
    port: int
    rack: str | None
    level_min: int = 1
    level_max: int = 1
    alone: bool = False
    kafka_host: str = ""
    kafka_port: int = 0
    is_older_copy: bool = _since(Feature.LOSS_REPORTS, default=False)
    short_logs: tuple[int, ...] = _since(Feature.LOSS_REPORTS, default=())
    stopped_cleanly: bytes = _since(Feature.LOG_COMPARISON, default=b"")
    stamp: int = _since(Feature.LOG_COMPARISON, default=0)
    unknown_id_max: int = _since(Feature.LOG_COMPARISON, default=0)
    repaired_ends: tuple[tuple[int, int], ...] = _since(Feature.LOG_COMPARISON, default=())
    listeners: tuple[tuple[str, str, int, bool], ...] = _since(Feature.LISTENERS, default=())
    host_id: str | None = _since(Feature.FAILURE_DOMAINS, default=None)


@_command(26, Feature.LOSS_REPORTS)
class NoteStamp:
    """Record the generation number (stamp) that a broker has synced to its data directory.

    A directory with a lower number is later recognized as an outdated copy.
    """

    broker_id: int
    epoch: int
    stamp: int


@_command(3)
class FenceBroker:
    """End a broker's registration, and elect other leaders for its partitions."""

    broker_id: int
    epoch: int


@_command(4)
class LeaveBroker:
    """Move leadership away from a broker that is about to shut down."""

    broker_id: int
    epoch: int


@_command(5)
class SetMaintenance:
    """Set or clear maintenance mode, which keeps leadership and new replicas off a broker."""

    broker_id: int
    on: bool


@_command(17)
class SetReadOnly:
    """A broker reports that its storage refuses writes, or accepts them again."""

    broker_id: int
    epoch: int
    on: bool


@_command(33, Feature.PARTIAL_FAILURES)
class SetSlowDisk:
    """The controller marks a broker's disk as much slower than the others, or as recovered."""

    broker_id: int
    epoch: int
    on: bool


@_command(34, Feature.PARTIAL_FAILURES)
class HandOver:
    """Change the leaders and in-sync sets that a partial network partition keeps from committing.

    Attributes:
        broken: Pairs of broker ids; the first broker cannot connect to the second.
    """

    broken: tuple[tuple[int, int], ...]


@_command(6)
class RemoveBroker:
    """Remove a broker that holds no replicas."""

    broker_id: int


@_command(7)
class AlterInSync:
    """A leader's request to shrink or expand the in-sync replica set (ISR).

    Attributes:
        members: The requested ISR, as (broker id, broker epoch known to the leader). The epoch
            detects a broker that has registered again, possibly without its disk (KIP-903). For a
            member that has not caught up since an unclean shutdown, the leader sends -1. Sending
            the real epoch confirms that the member has every committed record.
    """

    topic: str
    partition: int
    leader: int
    leader_epoch: int
    partition_epoch: int
    members: tuple[tuple[int, int], ...]


@_command(16)
class AlterInSyncs:
    """A leader's request to change the ISRs of many partitions, each validated separately.

    The result is a list with one error code per partition, 0 for success.

    Attributes:
        leader: The id of the broker that leads the partitions.
        wanted: (topic, partition, partition id, leader epoch, partition epoch, members), as in
            `AlterInSync`. The id distinguishes a topic from an earlier one of the same name, whose
            epochs began at the same numbers.
    """

    leader: int
    wanted: tuple[tuple[str, int, int, int, int, tuple[tuple[int, int], ...]], ...]


@_command(8)
class Reassign:
    """Move partitions: (topic, partition, replicas); None cancels a move in progress."""

    moves: tuple[tuple[str, int, tuple[int, ...] | None], ...]


@_command(9)
class SetReplicationFactor:
    """Set the number of replicas of every partition of a topic."""

    topic: str
    factor: int


@_command(10)
class ElectLeaders:
    """Elect the preferred leaders, or with ``unclean`` any live replica.

    Attributes:
        partitions: (topic, partition); None for all.
        unclean: Elect any live replica of a leaderless partition, even if acknowledged records may
            be lost.
        fullest: (topic, partition, broker id) of the replicas to elect in an unclean election. If
            the list is not empty, unlisted partitions get only clean elections.
        log_ends: The end offset of each log in ``fullest``.
    """

    partitions: tuple[tuple[str, int], ...] | None
    unclean: bool
    fullest: tuple[tuple[str, int, int], ...] = _since(Feature.RANKED_ELECTIONS, default=())
    log_ends: tuple[int, ...] = _since(Feature.TRUNCATIONS, default=())


@_command(27, Feature.LOG_COMPARISON)
class ElectByLogs:
    """Elect leaders by comparing the logs of the in-sync replicas.

    This is used for partitions in which no live replica is known to have every committed record.

    Attributes:
        compared: (topic, partition, partition id, partition epoch, logs). Each log is (broker id,
            last leader epoch, end offset). A row is ignored if the partition epoch has changed.
    """

    compared: tuple[tuple[str, int, int, int, tuple[tuple[int, int, int], ...]], ...]


@_command(12)
class SetVote:
    """Ask the controller to make a broker a metadata voter or a non-voting learner.

    With ``wanted=None``, the controller chooses the broker's role again.
    """

    broker_id: int
    wanted: bool | None


@_command(13)
class ReplaceBroker:
    """Move the replicas and voter role of ``old_id`` to ``new_id``, then remove ``old_id``."""

    old_id: int
    new_id: int


@_command(35, Feature.FAILURE_DOMAINS)
class ReplaceHost:
    """Replace all brokers of a host, in one step so that no replica moves between them.

    Attributes:
        old_id: Any broker of the host.
        new_ids: The brokers that are preferred for its replicas. The first one is recorded as the
            replacement, and is preferred for the voter role.
    """

    old_id: int
    new_ids: tuple[int, ...]


@_command(14)
class CancelReplace:
    """Cancel a replacement; partitions that have not finished moving stay where they were."""

    old_id: int


@_command(15)
class SetClusterSettings:
    """Set cluster-wide settings to already parsed values; None resets a setting."""

    settings: tuple[tuple[str, int | str | None], ...]


@_command(62, Feature.EXTENDED_SETTINGS)
class AlterSettings:
    """Change the settings of a broker or a group (`controller.setting_changes`).

    Attributes:
        scope: ``broker`` or ``group``.
        name: The group's name or the broker's id; empty for all brokers.
        changes: Already parsed values; None resets a setting.
        expected: The command is refused unless the settings still have these values.
    """

    scope: str
    name: str
    changes: Mapping[str, int | bool | str | None]
    expected: ExpectedSettings = ()


@_command(61, Feature.AGREED_DEFAULTS)
class ReportTopicDefaults:
    """A broker reports its ``default_*`` flags (`controller.topic_defaults`).

    Attributes:
        flags: Topic setting → the broker's default for it.
        voters: The metadata voters, some of which may not have registered yet.
        timeout_ms: The broker's broker_timeout_ms, which caps the duration of its leadership lease
            (`controller.lease`).
    """

    broker_id: int
    epoch: int
    flags: Mapping[str, int | str]
    voters: tuple[int, ...]
    timeout_ms: int = 0


@_command(60, Feature.UPGRADES)
class SetLevel:
    """Raise the cluster level. This rules out a downgrade to a release without that level."""

    level: int


@_command(18)
class AlterGrants:
    """Change a user's grants: each grant is (role, kind, pattern)."""

    user: str
    add: tuple[tuple[str, ...], ...]
    remove: tuple[tuple[str, ...], ...]


@_command(44, Feature.ACLS)
class AlterAcls:
    """Add and remove ACLs at once (`controller.acls`).

    Attributes:
        add: The ACLs to store, as `acls.Acl`.
        remove: The ACLs to remove.
        remove_grants: (user, right, kind, pattern) of the grants to remove because a Kafka client
            deleted the ACLs that represent them.
    """

    add: tuple[tuple[Any, ...], ...]
    remove: tuple[tuple[Any, ...], ...] = ()
    remove_grants: tuple[tuple[str, ...], ...] = ()


@_command(25)
class RevokeCertificates:
    """Revoke all certificates issued to a user or a broker before a given time.

    Attributes:
        owner: ``user NAME`` or ``broker ID``.
        time_s: The cutoff time, in seconds since 1970.
    """

    owner: str
    time_s: int


@_command(24)
class AlterQuota:
    """Change the per-broker quota of a user or a role, or the default quota.

    Attributes:
        holder: A user name, ``role:NAME`` or ``*``.
        limits: (limit, its new value); None removes the limit.
    """

    holder: str
    limits: tuple[tuple[str, int | None], ...]


@_command(46, Feature.CLIENT_QUOTAS)
class AlterClientQuotas:
    """Change Kafka's client quotas atomically (`controller.client_quotas`).

    Attributes:
        alterations: For each entity, its (type, name) pairs and its (quota, value) pairs. A name of
            None selects the default, and a value of None removes the quota.
    """

    alterations: tuple[
        tuple[tuple[tuple[str, str | None], ...], tuple[tuple[str, float | None], ...]], ...
    ]


@_command(23)
class NoteAudit:
    """Record the newest entry of a broker's audit log, so that its removal is detected.

    Attributes:
        broker_id: The broker that keeps the audit log.
        number: The entry's number.
        seal: The entry's hash.
    """

    broker_id: int
    number: int
    seal: str


@_command(40)
class SetPassword:
    """Add a user with a password, or change a user's password.

    Attributes:
        user: The name.
        is_new: True to add a user that must not exist; False to change an existing one.
        keys: The SCRAM credentials: (mechanism, salt, iterations, stored key, server key). Empty to
            remove the user's password.
        secret: Random bytes from which fake credentials for unknown users are derived
            (`controller.users`). Only the first secret that the cluster receives is stored.
    """

    user: str
    is_new: bool
    keys: tuple[tuple[str, bytes, int, bytes, bytes], ...] = field(repr=False)
    secret: bytes = field(repr=False)


@_command(45, Feature.SCRAM_CREDENTIALS)
class AlterCredentials:
    """Set and delete SCRAM credentials of a user, and keep those of the other mechanisms.

    Attributes:
        user: The name; an unknown user is added.
        keys: The credentials to set, as in `SetPassword`.
        deleted: The mechanisms whose credentials are deleted.
        secret: Random bytes for deriving fake credentials for unknown users; see `SetPassword`.
    """

    user: str
    keys: tuple[tuple[str, bytes, int, bytes, bytes], ...] = field(repr=False)
    deleted: tuple[str, ...]
    secret: bytes = field(repr=False)


@_command(41)
class RemoveUser:
    """Remove a user with password and grants."""

    user: str


@_command(42)
class AddJoinToken:
    """Let brokers join with a token.

    Attributes:
        token_id: The id by which the token is looked up.
        digest: The hash of its secret.
        brokers: The broker ids that may use it.
        now_ms: The time, milliseconds since 1970; expired tokens are dropped.
        ends_ms: When the token expires, milliseconds since 1970.
    """

    token_id: str
    digest: bytes
    brokers: tuple[int, ...]
    now_ms: int
    ends_ms: int


@_command(43)
class UseJoinToken:
    """A broker joins with a token.

    Attributes:
        token_id: The token's id.
        broker_id: The joining broker.
        key: A hash of the broker's key.
        now_ms: The time, milliseconds since 1970.
    """

    token_id: str
    broker_id: int
    key: bytes
    now_ms: int


@_command(50, Feature.SCHEMAS)
class ChangeSchemas:
    """Apply a change proposed by the schema registry (`controller.schemas`).

    Attributes:
        revision: The registry revision that the change is based on. The command has no effect if
            the current revision differs.
        records: Schemas with their new values, as `schemas.SchemaRecord`.
        subjects: Subjects with their new values, as `schemas.SubjectRecord`; None removes a
            subject.
        next_id: The id of the next new schema; 0 for no change.
        compatibility: The default compatibility rule; empty for no change.
        mode: The default mode; empty for no change.
        configs: New entries of `schemas.Schemas.configs`; an empty value removes an entry.
    """

    revision: int
    records: tuple[tuple[Any, ...], ...] = ()
    subjects: Mapping[str, tuple[Any, ...] | None] = field(default_factory=dict)
    next_id: int = 0
    compatibility: str = ""
    mode: str = ""
    configs: tuple[tuple[str, str], ...] = _since(Feature.SCHEMA_CONFIGS, default=())


@_command(11)
class TakeProducerIds:
    """Reserve ``count`` producer ids permanently."""

    count: int


@_command(20)
class CreateTopic:
    """Create a topic.

    Attributes:
        name: The topic's name.
        topic_id: 16 bytes that no other topic has.
        partitions: The number of partitions.
        replication_factor: Replicas of each partition.
        overrides: Settings that differ from the brokers' defaults, parsed into typed values.
        partitions_max: How many partitions all topics together may have.
        first_partition_id: The id of its first partition if it is the cluster's first topic; 0 for
            the next free id.
        grows: Whether the topic gets more replicas when the cluster has grown
            (`replication_growth`).
        assignments: The replicas of each partition; empty to place them by rack and load.
    """

    name: str
    topic_id: bytes
    partitions: int
    replication_factor: int
    overrides: Mapping[str, int | bool | str]
    partitions_max: int
    first_partition_id: int = _since(Feature.SPARE_PARTITION_IDS, default=0)
    grows: bool = _since(Feature.REPLICATION_GROWTH, default=False)
    assignments: tuple[tuple[int, ...], ...] = _since(Feature.ASSIGNMENTS, default=())


@_command(21)
class AlterTopic:
    """Change a topic.

    Attributes:
        name: The topic's name.
        partitions: The new number of partitions; -1 for no change.
        overrides: Settings to set, parsed into typed values.
        reset: Settings to reset to their defaults.
        partitions_max: How many partitions all topics together may have.
        assignments: The replicas of each new partition; empty to place them by rack and load.
        expected: The command is refused unless the settings still have these values.
    """

    name: str
    partitions: int
    overrides: Mapping[str, int | bool | str]
    reset: tuple[str, ...]
    partitions_max: int
    assignments: tuple[tuple[int, ...], ...] = _since(Feature.ASSIGNMENTS, default=())
    expected: ExpectedSettings = _since(Feature.EXTENDED_SETTINGS, default=())


@_command(22)
class DeleteTopic:
    """Delete a topic.

    Attributes:
        name: The topic's name.
        topic_id: Delete the topic only if it has this id; empty to skip the check.
    """

    name: str
    topic_id: bytes = b""


@_command(70, Feature.BACKUPS)
class SetBackup:
    """Configure the cluster's backup (`BackupRecord`); without a URL, stop it."""

    url: str
    keep_ms: int = -1
    throttle_bytes_per_s: int = -1


@_command(71, Feature.BACKUPS)
class Restore:
    """Restore a backup's metadata into an empty cluster.

    If the command carries no metadata, it opens the restored topics to clients instead.
    """

    metadata: bytes = field(repr=False)
    topics: tuple[str, ...] = ()


@_command(72, Feature.BACKUPS)
class AddBackupWriter:
    """Register a writer id for new backup manifests (`streambus_broker.backup.fencing`).

    Attributes:
        url: The backup's folder or bucket.
        writer: The new writer id.
        follows: The writer id of the backup's last manifest; empty for none.
    """

    url: str
    writer: bytes
    follows: bytes


# Each link command carries the link revision that it is based on. A late command, from a former
# controller for example, is therefore refused.


@_command(90, Feature.LINKS)
class SetLink:
    """Create, change or delete a link.

    Attributes:
        link: The link's name.
        revision: Its current revision; 0 if it does not exist.
        record: The new `LinkRecord`; None deletes the link.
        atomic: True enables atomic mode, in which a promotion never splits a transaction, and
            starts without a checkpoint. False disables atomic mode. None leaves the mode and the
            checkpoint unchanged.
    """

    link: str
    revision: int
    record: tuple[Any, ...] | None
    atomic: bool | None = _since(Feature.ATOMIC_LINKS, default=None)


@_command(91, Feature.LINKS)
class CopyTopic:
    """Create the local copy of a linked topic, or update its partition count and settings.

    Attributes:
        link: The link's name.
        revision: The expected revision of the link; the command is rejected if it differs.
        topic: The topic's name in both clusters.
        topic_id: Its id in this cluster.
        source_id: Its id in the source.
        generation: The counter that identifies the newer of two linked topics; see `MirrorRecord`.
        partitions: How many partitions the source has.
        replication_factor: Replicas of each partition of a new topic; 0 if the topic must exist.
        settings: The source's settings, parsed into typed values.
        partitions_max: How many partitions all topics together may have.
        forks: When a link is reversed, the end offsets that the new source topic had when it was
            promoted.
    """

    link: str
    revision: int
    topic: str
    topic_id: bytes
    source_id: bytes
    generation: int
    partitions: int
    replication_factor: int
    settings: Mapping[str, int | bool | str]
    partitions_max: int
    forks: tuple[tuple[int, int], ...] = ()


@_command(92, Feature.LINKS)
class ChangeCopy:
    """Change the state of a topic that a cluster link copies.

    Attributes:
        link: The link's name.
        revision: The expected revision of the link; the command is rejected if it differs.
        topic: The topic's name.
        topic_id: Its id in this cluster.
        before: The state that the copy must have.
        after: Its new state.
        problem: The reason, if copying is being stopped.
        forks: When the copy is promoted to a writable topic, the end offset of each partition.
        cleaned: (partition, offset) to add to `MirrorRecord.cleaned`.
    """

    link: str
    revision: int
    topic: str
    topic_id: bytes
    before: str
    after: str
    problem: str = ""
    forks: tuple[tuple[int, int], ...] = ()
    cleaned: tuple[tuple[int, int], ...] = ()


@_command(93, Feature.LINKS)
class CutCopy:
    """Truncate all replicas of a partition when a cluster link is reversed.

    The leader has already saved the records that are removed.

    Attributes:
        link: The link's name.
        revision: The expected revision of the link; the command is rejected if it differs.
        topic: The topic's name.
        topic_id: Its id in this cluster.
        partition: The partition's number.
        cut: The truncation to apply, as the fields of a `LinkTruncation`.
    """

    link: str
    revision: int
    topic: str
    topic_id: bytes
    partition: int
    cut: tuple[Any, ...]


_Ranges = tuple[tuple[int, int], ...]


@_command(94, Feature.ATOMIC_LINKS)
class SetCheckpoint:
    """Replace the checkpoint of an atomic link; the last four fields are those of `Checkpoint`.

    Attributes:
        link: The link's name.
        revision: The expected revision of the link; the command is rejected if it differs.
        number: The number of the stored checkpoint plus one.
        time_ms: When the checkpoint was requested from the source cluster; -1 removes the
            checkpoint.
        topics: A `TopicCheckpoint` for each topic name.
        offsets: The committed offsets of the transactional groups, each as a `LinkOffset`.
    """

    link: str
    revision: int
    number: int
    time_ms: int
    topics: Mapping[str, tuple[bytes, tuple[int, ...], tuple[_Ranges, ...]]]
    offsets: tuple[tuple[str, str, bytes, int, int, _Ranges, str, int], ...]


@_command(95, Feature.ATOMIC_LINKS)
class DropRecords:
    """Delete offset ranges from all replicas of a linked partition during a forced promotion.

    Copying has stopped, and the leader has already saved the affected records to a file.

    Attributes:
        link: The link's name.
        revision: The expected revision of the link; the command is rejected if it differs.
        topic: The topic's name.
        topic_id: Its id in this cluster.
        drop: The partition and the offset ranges to delete, as the fields of a `Drop`.
    """

    link: str
    revision: int
    topic: str
    topic_id: bytes
    drop: tuple[int, int, _Ranges, tuple[int, int], tuple[int, int], int, str]


RemoteRow = tuple[str, int, int, int, int, int, int]
"""The fields of a `RemoteLog`."""
RemoteChange = tuple[str, int, int, int, RemoteRow | None, RemoteRow | None]
"""Topic, partition number, partition id, leader epoch, and the remote log before and after."""


@_command(100, Feature.TIERED_STORAGE)
class SetTier:
    """Start, resume or stop tiered storage.

    Attributes:
        url: The store; empty to stop.
        token: The id of the owner object that the proposer has written.
        confirmed: The proposer's broker id and location, which become confirmed.
        verified: To keep the remote logs in another store: the `manifests_digest` of those that
            the proposer has verified there.
    """

    url: str
    token: bytes = b""
    confirmed: tuple[int, bytes] | None = None
    verified: bytes = _since(Feature.TIER_MOVES, default=b"")


@_command(101, Feature.TIERED_STORAGE)
class SetRemoteLogs:
    """Replace remote logs; the result lists the ids of the partitions whose change was stale.

    Attributes:
        claim: `TierRecord.claim` before the first of the new objects was written.
        changes: The changes. A leader epoch of -1 marks a repair, which needs no leader and is
            also accepted while tiered storage is suspended.
    """

    claim: int
    changes: tuple[RemoteChange, ...]


@_command(102, Feature.TIERED_STORAGE)
class ClaimTier:
    """Begin a new claim on the store, or suspend tiered storage.

    Attributes:
        claim: The expected `TierRecord.claim`; the command is rejected if it differs.
        tokens: The ids of the last owner object and of the next; empty if another cluster has
            claimed the store.
        claim_min: The new `TierRecord.claim_min`, unless that is higher already.
    """

    claim: int
    tokens: tuple[bytes, ...]
    claim_min: int = 0


@_command(103, Feature.TIERED_STORAGE)
class NoteLocation:
    """Record where a broker runs. A broker at its confirmed location confirms all others."""

    broker_id: int
    location: bytes


@_command(104, Feature.TIER_REBUILDS)
class AdoptTier:
    """Install a lost cluster's topics and remote logs, from a snapshot compressed with zlib."""

    metadata: bytes = field(repr=False)


@_command(105, Feature.TIER_RECALLS)
class RecallTopic:
    """Mark a topic's remote logs, so that its replicas download them."""

    name: str


LinkCommand = SetLink | CopyTopic | ChangeCopy | CutCopy | SetCheckpoint | DropRecords

Command = (
    FormCluster
    | RegisterBroker
    | FenceBroker
    | LeaveBroker
    | SetMaintenance
    | SetReadOnly
    | RemoveBroker
    | AlterInSync
    | AlterInSyncs
    | Reassign
    | SetReplicationFactor
    | ElectLeaders
    | ElectByLogs
    | SetSlowDisk
    | HandOver
    | TakeProducerIds
    | SetVote
    | ReplaceBroker
    | ReplaceHost
    | CancelReplace
    | SetClusterSettings
    | AlterSettings
    | ReportTopicDefaults
    | SetLevel
    | AlterGrants
    | AlterAcls
    | AlterQuota
    | AlterClientQuotas
    | NoteAudit
    | NoteStamp
    | SetPassword
    | AlterCredentials
    | RemoveUser
    | AddJoinToken
    | UseJoinToken
    | RevokeCertificates
    | ChangeSchemas
    | CreateTopic
    | AlterTopic
    | DeleteTopic
    | SetBackup
    | AddBackupWriter
    | Restore
    | LinkCommand
    | SetTier
    | SetRemoteLogs
    | ClaimTier
    | NoteLocation
    | AdoptTier
    | RecallTopic
)

_KIND_OF = {command: kind for kind, command in KINDS.items()}


def required_level(command: Command) -> int:
    """The lowest cluster level at which every broker can read this command."""
    level = LEVEL_OF[type(command)]
    for each in LATER_FIELDS[type(command)]:
        if getattr(command, each.name) != each.default:
            level = max(level, each.metadata["level"])
    return level


def introduced_in(level: int) -> list[str]:
    """List the commands and fields that a cluster version introduced."""
    kinds = [kind.__name__ for kind, since in LEVEL_OF.items() if since == level]
    return kinds + [
        f"{kind.__name__}.{each.name}"
        for kind, later in LATER_FIELDS.items()
        for each in later
        if each.metadata["level"] == level
    ]


def encode_command(command: Command) -> bytes:
    """Encode a command for the log.

    Trailing fields that were added at a later cluster level are omitted if they have their default
    values, so that older releases can still decode the command.
    """
    row = row_of(command)
    for each in reversed(LATER_FIELDS[type(command)]):
        if row[-1] != each.default:
            break
        row.pop()
    return pack_value([FORMAT_VERSION, _KIND_OF[type(command)], *row])


def decode_command(data: bytes) -> Command:
    """Decode a command from the log.

    Raises:
        ValueError: The data is from a later release, or is not a command.
    """
    try:
        version, kind, *row = msgpack.unpackb(data, use_list=False)
        if version != FORMAT_VERSION or kind not in KINDS:
            raise ValueError(f"unsupported command format (version {version}, kind {kind})")
        command: Command = KINDS[kind](*row)
    except (TypeError, ValueError, msgpack.UnpackException) as exc:
        raise ValueError(
            f"not a metadata command: {exc}; if a later release wrote it, install that release"
        ) from exc
    return command
