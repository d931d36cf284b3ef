"""Messages for replication, cluster administration and idempotent producers.

Requests between brokers identify the sender by its broker epoch and its incarnation id
(random bytes that only brokers know). So a client cannot pretend to be a replica.
"""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, Since, UInt16, UInt32


class NoResponse(NamedTuple):
    """The placeholder for an API that has no response."""


# --- Idempotent producers ------------------------------------------------------------------------


class InitProducerIdRequest(NamedTuple):
    """Request a new producer id or, given an existing id and epoch, that id's next epoch.

    With ``may_reuse``, the broker may assign a closed producer's id, with a higher epoch. With
    ``is_release``, a closing producer promises that it has not used and will not use a higher
    epoch of its id. A release gets no response.
    """

    producer_id: Int64
    producer_epoch: Int32
    may_reuse: Annotated[bool, Since(1)] = False
    is_release: Annotated[bool, Since(1)] = False


class InitProducerIdResponse(NamedTuple):
    """A producer id, its starting epoch, and whether the producer should release it on closing."""

    error: UInt16
    detail: str | None
    producer_id: Int64
    producer_epoch: Int32
    wants_release: Annotated[bool, Since(1)] = False


class EpochQuery(NamedTuple):
    """A query for the end offset of ``leader_epoch`` in a partition."""

    topic: str
    partition: Int32
    leader_epoch: Int32


class OffsetForLeaderEpochRequest(NamedTuple):
    """Request the end offsets of leader epochs from partition leaders, to detect log truncation."""

    partitions: tuple[EpochQuery, ...]


class EpochEndOffset(NamedTuple):
    """The end offset of the requested leader epoch, or of the nearest earlier one in the log.

    The epoch and the offset are -1 if the log has neither.
    """

    error: UInt16
    detail: str | None
    leader_epoch: Int32
    end_offset: Int64


class OffsetForLeaderEpochResponse(NamedTuple):
    """The results, in request order."""

    partitions: tuple[EpochEndOffset, ...]


# --- Operating a cluster -------------------------------------------------------------------------


class DescribeClusterRequest(NamedTuple):
    """Ask for members, the metadata quorum and the partitions that need attention."""


class ClusterMember(NamedTuple):
    """A broker's membership in the cluster.

    ``state`` is ``alive``, ``fenced``, ``leaving``, ``maintenance`` or ``read_only``.

    ``role`` in the metadata quorum: ``voter``, ``learner`` or ``none``. ``metadata_lag``: the
    number of metadata log entries that the broker lacks; -1 if the responding broker does not know.
    ``pending``: a pending change of its role, and what the change waits for. ``replaced_by``: the
    id of this broker's replacement. ``level_min`` and ``level_max``: the cluster versions that its
    release supports. ``host_id``: the machine that it shares with other brokers.
    """

    broker_id: Int32
    host: str
    port: UInt16
    rack: str | None
    epoch: Int64
    state: str
    role: str
    leaders: Int32
    replicas: Int32
    metadata_lag: Annotated[Int64, Since(1)] = -1
    pending: Annotated[str | None, Since(1)] = None
    replaced_by: Annotated[Int32, Since(1)] = -1
    level_min: Annotated[Int32, Since(2)] = -1
    level_max: Annotated[Int32, Since(2)] = -1
    host_id: Annotated[str | None, Since(3)] = None


class PartitionTrouble(NamedTuple):
    """A partition that needs attention.

    ``problem``: ``offline``, ``under_min_in_sync``, ``under_replicated`` or ``reassigning``.
    """

    topic: str
    partition: Int32
    problem: str
    leader: Int32
    replicas: tuple[Int32, ...]
    in_sync: tuple[Int32, ...]
    adding: tuple[Int32, ...]
    removing: tuple[Int32, ...]


class DescribeClusterResponse(NamedTuple):
    """The cluster as this broker knows it; ``controller`` is -1 while it knows none.

    ``raft_group`` names the metadata quorum; a broker that joins has to know it. ``level`` is the
    cluster version.
    """

    error: UInt16
    detail: str | None
    cluster_id: str
    raft_group: str
    controller: Int32
    term: Int64
    applied: Int64
    members: tuple[ClusterMember, ...]
    partitions: Int32
    trouble: tuple[PartitionTrouble, ...]
    level: Annotated[Int32, Since(2)] = -1


class AlterMemberRequest(NamedTuple):
    """Change a broker's membership, role or state in the cluster.

    ``action`` is one of:

    - ``add``: add the broker to the metadata quorum, as a learner at ``host`` and ``port``.
    - ``moved``: change the address of an unreachable member to ``host`` and ``port``.
    - ``promote``: make it a voter as soon as it has caught up.
    - ``transfer``: make it the controller.
    - ``restart``: restart its process cleanly.
    - ``purge``: start to remove all deleted records from its files.
    - ``demote``, ``remove``, ``maintenance_on``, ``maintenance_off``.
    """

    action: str
    broker_id: Int32
    host: str
    port: UInt16


class AlterMemberResponse(NamedTuple):
    """The outcome of the change."""

    error: UInt16
    detail: str | None


class PartitionMove(NamedTuple):
    """A partition's target replicas; None cancels a move in progress."""

    topic: str
    partition: Int32
    replicas: tuple[Int32, ...] | None


class ReassignRequest(NamedTuple):
    """Start background reassignments; either all start or none does."""

    moves: tuple[PartitionMove, ...]


class ReassignResponse(NamedTuple):
    """Whether the reassignment has begun."""

    error: UInt16
    detail: str | None


class SetReplicationFactorRequest(NamedTuple):
    """Set a topic's replication factor; the cluster chooses the placement."""

    topic: str
    replication_factor: Int32


class SetReplicationFactorResponse(NamedTuple):
    """Whether the change has begun."""

    error: UInt16
    detail: str | None


class TopicPartition(NamedTuple):
    """A partition, identified by topic name and partition number."""

    topic: str
    partition: Int32


class ElectLeadersRequest(NamedTuple):
    """Elect the preferred leaders of partitions.

    With ``unclean``, any live replica may be elected, which can lose records.
    """

    partitions: tuple[TopicPartition, ...] | None
    unclean: bool


class ElectLeadersResponse(NamedTuple):
    """The number of partitions whose leader changed, and warnings for the operator."""

    error: UInt16
    detail: str | None
    elected: Int32
    warnings: tuple[str, ...]


# --- Between brokers -----------------------------------------------------------------------------


class ReplicaPosition(NamedTuple):
    """A follower's position in one partition.

    ``offset``: the log end offset. ``last_epoch``: the leader epoch of the last record; -1 for
    none. ``durable``: the offset up to which the log is synced. ``clean_to`` and ``forget_to``:
    the offsets of its newest compaction mark; 0 for none, -1 if not reported.
    """

    partition_id: Int64
    leader_epoch: Int32
    offset: Int64
    last_epoch: Int32
    durable: Int64
    clean_to: Annotated[Int64, Since(2)] = -1
    forget_to: Annotated[Int64, Since(2)] = -1


class ReplicaFetchRequest(NamedTuple):
    """A follower's incremental fetch, which lists only changed and removed partitions.

    Other partitions of the connection's fetch session are unchanged. The leader waits for updates
    for at most ``wait_max_ms``. ``metadata_index``: the last command of the metadata log that the
    follower has applied; -1 if not reported.
    """

    broker_id: Int32
    broker_epoch: Int64
    incarnation: bytes
    wait_max_ms: UInt32
    bytes_max: UInt32
    partitions: tuple[ReplicaPosition, ...]
    forgotten: tuple[Int64, ...]
    metadata_index: Annotated[Int64, Since(1)] = -1


class ReplicaCompaction(NamedTuple):
    """A compaction mark, which a replica applies once the record at ``offset`` is committed.

    Below ``clean_to`` only the last record of each key stays. Below ``forget_to`` tombstones are
    removed too. ``history_ms`` and ``history_offsets``: the time and ``clean_to`` of earlier marks.
    ``producers``: the producer state of the batches below ``clean_to``.
    ``forgetting_to``: below this offset the leader may have removed tombstones already.
    """

    offset: Int64
    clean_to: Int64
    forget_to: Int64
    history_ms: tuple[Int64, ...]
    history_offsets: tuple[Int64, ...]
    producers: bytes
    forgetting_to: Int64 = 0


class ReplicaData(NamedTuple):
    """The new records and the watermarks of one partition.

    A ``diverging_end`` of 0 or more means that the logs differ. The value is then the leader's end
    offset for ``diverging_epoch``, and the response carries no other data for the partition.
    ``compactions``: the marks that the follower lacks, to be stored after ``batches``.
    With OFFSET_OUT_OF_RANGE, ``log_start_offset`` is the start of the leader's local log, and
    ``high_watermark`` is -1. If the leader has remote records, it is the earliest offset instead,
    and ``batches`` may hold the producer state before the local log.
    """

    partition_id: Int64
    error: UInt16
    leader_epoch: Int32
    high_watermark: Int64
    log_start_offset: Int64
    diverging_epoch: Int32
    diverging_end: Int64
    batches: bytes
    compactions: Annotated[tuple[ReplicaCompaction, ...], Since(2)] = ()


class ReplicaFetchResponse(NamedTuple):
    """The partitions that have updates; empty if the wait timed out."""

    error: UInt16
    detail: str | None
    partitions: tuple[ReplicaData, ...]


class ReplicaDurable(NamedTuple):
    """The offset up to which a follower has synced a partition.

    ``log_start_offset``: the leader's log start, once the follower has applied it durably; -1 if
    not reported.
    """

    partition_id: Int64
    leader_epoch: Int32
    durable: Int64
    log_start_offset: Annotated[Int64, Since(1)] = -1


class ReplicaStart(NamedTuple):
    """A follower's own log start, which its retention may have moved beyond the leader's."""

    partition_id: Int64
    leader_epoch: Int32
    readable_from: Int64


class ReplicaProgressRequest(NamedTuple):
    """A follower's newly synced offsets; sent on the fetch connection, with no response."""

    partitions: tuple[ReplicaDurable, ...]
    starts: Annotated[tuple[ReplicaStart, ...], Since(2)] = ()


class ReplicaEndsRequest(NamedTuple):
    """A broker asks where another broker's replicas end, to compare the logs for an election.

    ``metadata_index``: the receiver applies the metadata up to this index before it responds.
    """

    broker_id: Int32
    metadata_index: Int64
    partition_ids: tuple[Int64, ...]


class ReplicaEndsResponse(NamedTuple):
    """An offset for each partition, in the request's order; -1 if the broker has no replica.

    A leader reports its high watermark, or its log end at its election if that is higher. Any other
    replica reports its log end offset.

    ``last_epochs``: the leader epoch of the record before each offset; -1 for none.
    """

    error: UInt16
    detail: str | None
    end_offsets: tuple[Int64, ...]
    last_epochs: tuple[Int32, ...]


class KeepaliveRequest(NamedTuple):
    """A broker's keepalive to the controller.

    ``time_ms``: the broker's time, in milliseconds since 1970; -1 if not reported.
    ``sync_ms``: the duration of its current or latest disk sync; 0 without a recent sync.
    ``unreachable``: the brokers that it cannot connect to.
    ``earliest_ms`` and ``latest_ms``: the range of its plausible times, wide after a clock jump.
    """

    broker_id: Int32
    broker_epoch: Int64
    incarnation: bytes
    applied: Int64
    time_ms: Annotated[Int64, Since(2)] = -1
    sync_ms: Annotated[Int32, Since(3)] = 0
    unreachable: Annotated[tuple[Int32, ...], Since(3)] = ()
    earliest_ms: Annotated[Int64, Since(4)] = -1
    latest_ms: Annotated[Int64, Since(4)] = -1


class KeepaliveResponse(NamedTuple):
    """The keepalive's acknowledgement, or the reason why the registration has ended.

    ``lease_ms``: for how long after it sent the request the broker may act as a leader. The value
    -1 means that the broker uses its maximum lease duration. ``time_ms``: the time according to a
    majority of brokers; -1 if that is not known. ``wants_sync``: an idle broker should time a sync.
    ``earliest_ms`` and ``latest_ms``: the range of the cluster's plausible times; -1 if unknown.
    ``is_time_confirmed``: several hosts support that range.
    """

    error: UInt16
    detail: str | None
    lease_ms: Annotated[Int32, Since(1)] = -1
    time_ms: Annotated[Int64, Since(2)] = -1
    wants_sync: Annotated[bool, Since(3)] = False
    earliest_ms: Annotated[Int64, Since(4)] = -1
    latest_ms: Annotated[Int64, Since(4)] = -1
    is_time_confirmed: Annotated[bool, Since(4)] = False


class RaftMessagesRequest(NamedTuple):
    """Messages of the metadata quorum, encoded by the Raft library. There is no response."""

    sender: Int32
    messages: tuple[bytes, ...]
