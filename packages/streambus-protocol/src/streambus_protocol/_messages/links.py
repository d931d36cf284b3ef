"""The messages of links between clusters.

Operators send ALTER_LINK and DESCRIBE_LINKS. The target cluster sends LINK_TOPICS, LINK_FETCH,
LINK_GROUPS and LINK_CHECKPOINT to its source. LINK_PROGRESS and LINK_OFFSETS go between the
target's brokers, and LINK_PAUSE between the source's.
"""

from typing import Annotated

from streambus_protocol._messages.data import BrokerInfo
from streambus_protocol._messages.groups import OffsetRange
from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, Since, UInt16, UInt32

# --- From operators ------------------------------------------------------------------------------


class AlterLinkRequest(NamedTuple):
    """Change one link. A field that is None keeps its value, or gets its default.

    ``action``: ``create``, ``reverse``, ``alter``, ``promote``, ``promote_now``, ``cancel`` or
    ``delete``. ``source``: addresses, comma-separated. ``topics`` and ``groups``: names, in which
    ``*`` stands for any text. ``profile``: the name of a folder with credentials on each broker.
    ``atomic``: whether a forced promotion rolls transactions back to a checkpoint.
    """

    action: str
    name: str
    source: str | None = None
    topics: tuple[str, ...] | None = None
    groups: tuple[str, ...] | None = None
    profile: str | None = None
    atomic: Annotated[bool | None, Since(1)] = None


class LinkResponse(NamedTuple):
    """Whether the change was made."""

    error: UInt16
    detail: str | None


class DescribeLinksRequest(NamedTuple):
    """Ask any broker about the links of its cluster."""


class CopyDescription(NamedTuple):
    """One topic of a link. A lag is -1 while it is unknown.

    ``state``: ``following``, ``rewinding``, ``stopped``, ``promoted``, ``conflict`` or ``local``.
    ``measured``: ``lag_ms`` is not an estimate, as each partition has caught up under its leader.
    ``cut_records``: how many records a reversal has moved out of the log, into ``cut_files``.
    ``atomic``: the link's checkpoint covers the topic. ``dropped_records``: how many records a
    forced promotion has moved out of the log, into ``dropped_files``.
    """

    topic: str
    state: str
    partition_count: Int32
    lag_records: Int64
    lag_bytes: Int64
    lag_ms: Int64
    measured: bool
    problem: str | None
    cut_records: Int64
    cut_files: tuple[str, ...]
    atomic: Annotated[bool, Since(1)] = False
    dropped_records: Annotated[Int64, Since(1)] = 0
    dropped_files: Annotated[tuple[str, ...], Since(1)] = ()


class LinkDescription(NamedTuple):
    """One link. ``state``: ``following``, ``draining``, ``sealed`` or ``promoted``.

    ``checkpoint_age_ms``: the age of an ``atomic`` link's checkpoint; -1 for none.
    """

    name: str
    state: str
    source: str
    topics: tuple[str, ...]
    groups: tuple[str, ...]
    profile: str
    problem: str | None
    group_count: Int32
    copies: tuple[CopyDescription, ...]
    atomic: Annotated[bool, Since(1)] = False
    checkpoint_age_ms: Annotated[Int64, Since(1)] = -1


class DescribeLinksResponse(NamedTuple):
    """The links, by name."""

    links: tuple[LinkDescription, ...]


# --- To the source -------------------------------------------------------------------------------


class LinkTopicsRequest(NamedTuple):
    """Ask any broker for the topics that match patterns, and that the caller may read.

    With ``promoted_link`` the patterns are those of the source's own promoted link of that name.
    """

    patterns: tuple[str, ...]
    promoted_link: str = ""


class LogEnd(NamedTuple):
    """Where a copy ends, and the source's leader epoch of its last batch; -1 for unknown."""

    offset: Int64
    source_epoch: Int32


class DroppedRanges(NamedTuple):
    """The offsets that a forced promotion has dropped from a partition.

    ``kept_end``: the end of the last copied record that it retained.
    """

    partition: Int32
    ranges: tuple[OffsetRange, ...]
    kept_end: LogEnd


class SourceTopic(NamedTuple):
    """A topic of the source, with the leader of each partition and the settings in effect.

    The other fields describe a topic that is or was a copy itself. ``origin_id``: the id of the
    topic that it copied. ``generation``: that topic's generation plus one; 0 for an original.
    ``forks``: where each partition ended at its promotion; empty before that.
    ``origin_cluster_id``: the cluster from which a link still copies it.
    ``dropped``: the records that its promotion dropped; their partitions fork before them.
    """

    name: str
    topic_id: bytes
    leaders: tuple[Int32, ...]
    settings: dict[str, str]
    origin_id: bytes = b""
    generation: Int32 = 0
    forks: tuple[LogEnd, ...] = ()
    origin_cluster_id: str = ""
    dropped: Annotated[tuple[DroppedRanges, ...], Since(1)] = ()


class LinkTopicsResponse(NamedTuple):
    """The source as its newest metadata describes it.

    ``coordinators``: the leader of each partition of the coordination log. ``group_patterns``: of
    the promoted link that the request named.
    """

    cluster_id: str
    brokers: tuple[BrokerInfo, ...]
    coordinators: tuple[Int32, ...]
    patterns: tuple[str, ...]
    group_patterns: tuple[str, ...]
    topics: tuple[SourceTopic, ...]


class LinkPosition(NamedTuple):
    """Where the copy of one partition ends; see ``LogEnd``. ``topic_id``: in the source."""

    topic: str
    topic_id: bytes
    partition: Int32
    offset: Int64
    source_epoch: Int32


class LinkFetchRequest(NamedTuple):
    """Read committed and synced batches from a leader.

    ``bytes_max`` 0 requests only the end offsets. ``atomic`` requests ``LinkData.settled``.
    """

    wait_max_ms: UInt32
    bytes_max: UInt32
    partitions: tuple[LinkPosition, ...]
    atomic: Annotated[bool, Since(1)] = False


class LinkData(NamedTuple):
    """One partition of the source. The error IMPORT_CONFLICT says that the two logs diverge.

    ``cleaned_to``: compaction has left one record for each key below this offset.
    ``forgetting_to``: it may have removed tombstones below this offset. ``closed``: the log accepts
    no records, and has no open transaction. ``batches``: without those of aborted transactions.
    ``end``: the copy's end once it has them. ``behind_bytes``: the size of the log after ``end``.
    ``cleaning_to``: compaction may have changed batches below this offset. ``settled``: it may have
    cleared the transactional flag of some of ``batches``.
    """

    error: UInt16
    detail: str | None
    log_start_offset: Int64 = -1
    high_watermark: Int64 = -1
    cleaned_to: Int64 = 0
    forgetting_to: Int64 = 0
    closed: bool = False
    end: LogEnd = LogEnd(-1, -1)
    behind_bytes: Int64 = 0
    batches: bytes = b""
    cleaning_to: Annotated[Int64, Since(1)] = 0
    settled: Annotated[bool, Since(1)] = False


class LinkFetchResponse(NamedTuple):
    """The results, in request order."""

    partitions: tuple[LinkData, ...]


class LinkGroupsRequest(NamedTuple):
    """Ask a broker for the offsets in these partitions of the coordination log, which it leads.

    ``groups`` and ``topics`` are patterns. Groups that the caller may not see are left out.
    """

    coordinators: tuple[Int32, ...]
    groups: tuple[str, ...]
    topics: tuple[str, ...]


class LinkOffset(NamedTuple):
    """A group's committed offset for one partition, with the commit time.

    ``topic_id``: in the source.
    """

    group: str
    topic: str
    topic_id: bytes
    partition: Int32
    offset: Int64
    finished: tuple[OffsetRange, ...]
    metadata: str
    committed_ms: Int64


class LinkGroupsResponse(NamedTuple):
    """The committed offsets. ``unstable``: a transaction may still move some of them.

    ``transactional_groups``: the groups that have committed offsets in a transaction.
    """

    offsets: tuple[LinkOffset, ...]
    unstable: bool
    transactional_groups: Annotated[tuple[str, ...], Since(1)] = ()


class LinkCheckpointRequest(NamedTuple):
    """Ask any broker for a state in which no transaction is partly committed.

    Commits pause briefly. ``topics`` and ``groups`` are patterns; only readable ones are included.
    """

    topics: tuple[str, ...]
    groups: tuple[str, ...]


class TransactionStart(NamedTuple):
    """An open transaction, and the offset of its first record in a partition."""

    transaction_id: Int64
    first_offset: Int64


class CheckpointPartition(NamedTuple):
    """One partition at a checkpoint. ``undecided``: the records of open transactions."""

    topic: str
    topic_id: bytes
    partition: Int32
    end: LogEnd
    open_transactions: tuple[TransactionStart, ...]
    undecided: tuple[OffsetRange, ...] = ()


class LinkCheckpointResponse(NamedTuple):
    """A checkpoint, or one broker's part of it. ``offsets``: those of transactional groups."""

    partitions: tuple[CheckpointPartition, ...]
    offsets: tuple[LinkOffset, ...]


# --- Between the brokers of the source -----------------------------------------------------------


class LinkPauseRequest(NamedTuple):
    """Run one step of a checkpoint on a leader, once its metadata has reached a position.

    ``step``: ``prepare``, ``pause``, ``read`` or ``resume``. ``topics``: names. ``partitions``: the
    result of ``read``, to which ``resume`` adds the undecided ranges.
    """

    broker_id: Int32
    metadata_index: Int64
    pause_id: Int64
    step: str
    topics: tuple[str, ...]
    partitions: tuple[CheckpointPartition, ...]


# --- Between the brokers of the copying cluster --------------------------------------------------


class LinkProgressRequest(NamedTuple):
    """Ask a broker about the copies that it leads, once its metadata has reached a position."""

    broker_id: Int32
    metadata_index: Int64
    link: str


class LinkProgress(NamedTuple):
    """One copied partition at its leader; the lags are as in ``CopyDescription``.

    ``compacted_to``: compaction rules out a rollback to an earlier offset; -1 for unknown.
    ``consistent``: the sealed copy has no transactional record beyond its link's checkpoint.
    """

    partition_id: Int64
    high_watermark: Int64
    end: LogEnd
    lag_records: Int64
    lag_bytes: Int64
    lag_ms: Int64
    measured: bool
    problem: str | None
    compacted_to: Annotated[Int64, Since(1)] = -1
    consistent: Annotated[bool, Since(1)] = False


class LinkProgressResponse(NamedTuple):
    """A broker's link progress. ``problem``: an error that blocks the whole link on this broker.

    ``group_count``: how many groups the source showed last; -1 if this broker did not ask.
    """

    problem: str | None
    partitions: tuple[LinkProgress, ...]
    group_count: Int32 = -1


class LinkOffsetsRequest(NamedTuple):
    """Send the source's offsets to the leader of these partitions of the coordination log.

    Offsets in the topics ``rewound`` are set back to the last common record.
    """

    broker_id: Int32
    metadata_index: Int64
    coordinators: tuple[Int32, ...]
    offsets: tuple[LinkOffset, ...]
    rewound: tuple[str, ...]
