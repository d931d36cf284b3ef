"""Admin messages: replicas, rebalancing, settings, security, schemas and imports."""

from typing import Annotated

from streambus_protocol._messages.cluster import TopicPartition
from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, Since, UInt16, UInt32

# --- Replicas ------------------------------------------------------------------------------------


class DescribeReplicasRequest(NamedTuple):
    """Ask a broker about the replicas of the partitions that it leads.

    ``partitions``: None selects the partitions that are under-replicated or being reassigned.
    """

    partitions: tuple[TopicPartition, ...] | None


class ReplicaProgress(NamedTuple):
    """A replica's progress, as seen by its leader.

    ``state``: ``in_sync``, ``copying``, or ``waiting`` (not fetching). ``offset``: the end of the
    replica's durable log; -1 if unknown. ``copied_bytes``: how much of ``total_bytes`` the replica
    has. ``bytes_per_s``: the recent copy rate.
    """

    broker_id: Int32
    state: str
    offset: Int64
    copied_bytes: Int64
    total_bytes: Int64
    bytes_per_s: Int64


class PartitionReplicas(NamedTuple):
    """The replicas of one partition, the leader's own included.

    ``adding`` and ``removing`` list the replicas that a running reassignment adds and removes.
    """

    topic: str
    partition: Int32
    leader: Int32
    replicas: tuple[ReplicaProgress, ...]
    adding: tuple[Int32, ...]
    removing: tuple[Int32, ...]


class DescribeReplicasResponse(NamedTuple):
    """The replicas of the requested partitions that this broker leads.

    A throttle of -1 means that replication is not throttled.
    """

    error: UInt16
    detail: str | None
    throttle_bytes_per_s: Int64
    partitions: tuple[PartitionReplicas, ...]


class ReplicaDigestRequest(NamedTuple):
    """Request a digest of a broker's replica between two offsets, including uncommitted batches.

    Both offsets are batch boundaries. The broker reads up to ``bytes_max``, but at least one batch.
    It reads nothing if the offsets are equal.
    """

    topic: str
    partition: Int32
    start_offset: Int64
    stop_offset: Int64
    bytes_max: UInt32


class EpochStart(NamedTuple):
    """A leader epoch, and the offset of its first record."""

    leader_epoch: Int32
    start_offset: Int64


class ReplicaDigestResponse(NamedTuple):
    """A replica's offset range and leader epochs, and a digest of its batches up to an offset.

    ``digest``: XXH3-64 over the stored batches before ``next_offset``, as 8 bytes, most significant
    first. ``clean_to`` and ``forget_to``: the offsets of the replica's committed compaction mark; 0
    for none, -1 if not reported.
    """

    error: UInt16
    detail: str | None
    log_start_offset: Int64
    high_watermark: Int64
    log_end_offset: Int64
    epochs: tuple[EpochStart, ...]
    next_offset: Int64
    batches: Int64
    size_bytes: Int64
    digest: bytes
    clean_to: Annotated[Int64, Since(1)] = -1
    forget_to: Annotated[Int64, Since(1)] = -1


# --- Plans ---------------------------------------------------------------------------------------


class PlannedMove(NamedTuple):
    """A partition's replica lists before and after a move, each with the preferred leader first."""

    topic: str
    partition: Int32
    before: tuple[Int32, ...]
    after: tuple[Int32, ...]


class RebalanceRequest(NamedTuple):
    """Spread replicas and preferred leaders evenly, with as few moves as possible.

    ``dry_run``: only return the plan. ``leaders_only``: move no replica.
    """

    dry_run: bool
    leaders_only: bool


class RebalanceResponse(NamedTuple):
    """The planned replica moves, and the number of leaders that have already changed.

    The moves have started, unless the request was a dry run.
    """

    error: UInt16
    detail: str | None
    moves: tuple[PlannedMove, ...]
    elected: Int32


class ReplaceBrokerRequest(NamedTuple):
    """Move all duties of one broker to another, then remove the old broker.

    ``action``: ``begin``, ``plan`` (only return the plan) or ``cancel`` (``new_id`` is ignored).
    ``begin_host`` and ``plan_host`` apply to the whole hosts of both brokers; a ``new_id`` of -1
    then stands for all other hosts.
    """

    action: str
    old_id: Int32
    new_id: Int32


class ReplaceBrokerResponse(NamedTuple):
    """The moves that are planned, begun or cancelled."""

    error: UInt16
    detail: str | None
    moves: tuple[PlannedMove, ...]


# --- Settings of the cluster ---------------------------------------------------------------------


class AlterClusterRequest(NamedTuple):
    """Change cluster-wide settings; None resets a setting. An empty request only reads them."""

    settings: dict[str, str | None]


class ClusterSetting(NamedTuple):
    """A setting in effect. ``source``: ``cluster`` or ``broker`` (the responding broker)."""

    key: str
    value: str
    source: str


class AlterClusterResponse(NamedTuple):
    """All current cluster settings."""

    error: UInt16
    detail: str | None
    settings: tuple[ClusterSetting, ...]


class AlterSettingsRequest(NamedTuple):
    """Change the settings of a group or a broker; None resets one. No changes only read them.

    ``scope``: ``group`` or ``broker``. ``name``: the group's name or the broker's id; empty for all
    brokers.
    """

    scope: str
    name: str
    changes: dict[str, str | None]
    validate_only: bool


class AlterSettingsResponse(NamedTuple):
    """The settings in effect. Their source is the scope, ``cluster`` or ``default``."""

    error: UInt16
    detail: str | None
    settings: tuple[ClusterSetting, ...]


# --- Grants --------------------------------------------------------------------------------------


class AlterGrantsRequest(NamedTuple):
    """Change a user's grants atomically. If both lists are empty, only read the grants.

    A grant is ``RIGHT`` or ``RIGHT [KIND:]PATTERN``, as in ``write orders.*``, or ``role:NAME``.
    A role's own grants are stored under the user name ``role:NAME``.
    """

    user: str
    add: tuple[str, ...]
    remove: tuple[str, ...]


class AlterGrantsResponse(NamedTuple):
    """All current grants, by user."""

    error: UInt16
    detail: str | None
    grants: dict[str, tuple[str, ...]]


class AclBinding(NamedTuple):
    """One Kafka ACL; the numbers are those of Kafka's protocol.

    ``resource_type``: 2 topic, 3 group, 4 cluster, 5 transactional id. ``pattern_type``: 3 literal,
    4 prefixed. ``operation``: 2 All, 3 Read, 4 Write, 5 Create, 6 Delete, 7 Alter, 8 Describe,
    10 DescribeConfigs, 11 AlterConfigs. ``permission_type``: 2 deny, 3 allow.
    """

    resource_type: UInt16
    resource_name: str
    pattern_type: UInt16
    principal: str
    host: str
    operation: UInt16
    permission_type: UInt16


class AlterAclsRequest(NamedTuple):
    """Add and remove Kafka ACLs atomically. An empty request only reads them."""

    add: tuple[AclBinding, ...]
    remove: tuple[AclBinding, ...]


class AlterAclsResponse(NamedTuple):
    """All stored ACLs, without the grants."""

    error: UInt16
    detail: str | None
    acls: tuple[AclBinding, ...]


# --- Quotas --------------------------------------------------------------------------------------


class AlterQuotaRequest(NamedTuple):
    """Change the quota of a user, of ``role:NAME``, or the default quota (``*``).

    A value of None removes a limit. An empty request only reads the quotas.
    """

    holder: str
    limits: dict[str, str | None]


class AlterQuotaResponse(NamedTuple):
    """All current quota limits, by user, role or ``*``; -1 means no limit."""

    error: UInt16
    detail: str | None
    quotas: dict[str, dict[str, Int64]]


class ClientQuota(NamedTuple):
    """Kafka's client quotas of one entity.

    ``entity``: names by type (``user``, ``client-id``, ``ip``); None selects the default.
    ``limits``: decimal numbers, by Kafka's name of the quota; None removes the quota.
    """

    entity: dict[str, str | None]
    limits: dict[str, str | None]


class AlterClientQuotasRequest(NamedTuple):
    """Change Kafka's client quotas atomically. An empty request only reads them."""

    changes: tuple[ClientQuota, ...]


class AlterClientQuotasResponse(NamedTuple):
    """All client quotas."""

    error: UInt16
    detail: str | None
    quotas: tuple[ClientQuota, ...]


# --- Certificates --------------------------------------------------------------------------------


class RenewCertificateRequest(NamedTuple):
    """Request a certificate for a new key, with the identity of the caller's certificate.

    ``request``: a PKCS #10 signing request as PEM; empty to request only the CA certificates.
    """

    request: bytes


class RenewCertificateResponse(NamedTuple):
    """The new certificate and the CA certificates to trust from now on, in PEM."""

    error: UInt16
    detail: str | None
    certificate: bytes
    authorities: bytes


class RevokeCertificatesRequest(NamedTuple):
    """Revoke all current certificates of a user or broker; ``kind`` is ``user`` or ``broker``."""

    kind: str
    name: str


class RevokeCertificatesResponse(NamedTuple):
    """The result of the revocation."""

    error: UInt16
    detail: str | None


# --- Audit ---------------------------------------------------------------------------------------


class ReadAuditRequest(NamedTuple):
    """Read a broker's audit log from entry ``start``; a negative value counts from the end."""

    start: Int64
    bytes_max: UInt32


class AuditHead(NamedTuple):
    """The cluster's record of a broker's newest audit entry, with its hash."""

    broker_id: Int32
    number: Int64
    seal: str


class ReadAuditResponse(NamedTuple):
    """Complete audit log lines, and the number of the next entry to read.

    The response also lists the newest entry that the cluster has recorded for each broker.
    """

    error: UInt16
    detail: str | None
    broker_id: Int32
    lines: bytes
    next: Int64
    heads: tuple[AuditHead, ...]


# --- Schemas -------------------------------------------------------------------------------------


class SchemasRequest(NamedTuple):
    """Send a request to the schema registry.

    ``method``, ``path`` (with the query string) and ``body``: as over HTTP.
    """

    method: str
    path: str
    body: bytes


class SchemasResponse(NamedTuple):
    """The schema registry's response. ``status`` and ``body``: as over HTTP; the body is JSON."""

    error: UInt16
    detail: str | None
    status: UInt16
    body: bytes


# --- Imports -------------------------------------------------------------------------------------


class ImportRequest(NamedTuple):
    """Append batches with preassigned offsets, or query the progress of an import.

    ``topic_id``: the topic's id; empty to match by name only. ``start_offset``: the expected log
    end offset; -1 only queries the progress. ``end_offset``: the new log end offset, at or after
    the end of the last batch. ``log_start_offset``: drop the records before it; -1 drops nothing.
    ``source_epoch``: the source cluster's leader epoch at the offset before ``end_offset``; -1 for
    none. ``batches``: concatenated, each with its own ``base_offset`` and without a producer.
    ``verbatim``: the batches come from a backup, and keep their producer id, transactional flag and
    leader epoch.

    Without ``sync``, a partition with one replica responds before it has synced, and drops no
    records. A later request with ``sync`` syncs the log and drops the records.
    """

    topic: str
    topic_id: bytes
    partition: Int32
    start_offset: Int64
    end_offset: Int64
    log_start_offset: Int64
    source_epoch: Int32
    batches: bytes
    timeout_ms: UInt32
    verbatim: Annotated[bool, Since(1)] = False
    sync: Annotated[bool, Since(2)] = True


class ImportResponse(NamedTuple):
    """The log's start and end offsets, also returned with most errors; -1 if unknown.

    ``source_epoch``: the leader epoch that the log's last record had in the source cluster; -1 for
    none.
    """

    error: UInt16
    detail: str | None
    topic_id: bytes
    log_start_offset: Int64
    next_offset: Int64
    source_epoch: Int32
