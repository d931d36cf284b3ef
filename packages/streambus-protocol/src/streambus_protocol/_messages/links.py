"""The messages of links between clusters.

Operators send ALTER_LINK and DESCRIBE_LINKS. The copying cluster sends LINK_TOPICS, LINK_FETCH and
LINK_GROUPS to its source. LINK_PROGRESS and LINK_OFFSETS go between its own brokers.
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
    """

    action: str
    name: str
    source: str | None = None
    topics: tuple[str, ...] | None = None
    groups: tuple[str, ...] | None = None
    profile: str | None = None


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


class LinkDescription(NamedTuple):
    """One link. ``state``: ``following``, ``draining``, ``sealed`` or ``promoted``."""

    name: str
    state: str
    source: str
    topics: tuple[str, ...]
    groups: tuple[str, ...]
    profile: str
    problem: str | None
    group_count: Int32
    copies: tuple[CopyDescription, ...]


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


class SourceTopic(NamedTuple):
    """A topic of the source, with the leader of each partition and the settings in effect.

    The other fields describe a topic that is or was a copy itself. ``origin_id``: the id of the
    topic that it copied. ``generation``: that topic's generation plus one; 0 for an original.
    ``forks``: where each partition ended at its promotion; empty before that.
    ``origin_cluster_id``: the cluster from which a link still copies it.
    """

    name: str
    topic_id: bytes
    leaders: tuple[Int32, ...]
    settings: dict[str, str]
    origin_id: bytes = b""
    generation: Int32 = 0
    forks: tuple[LogEnd, ...] = ()
    origin_cluster_id: str = ""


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
    """Read committed and synced batches from a leader. ``bytes_max`` 0 asks only for the ends."""

    wait_max_ms: UInt32
    bytes_max: UInt32
    partitions: tuple[LinkPosition, ...]


class LinkData(NamedTuple):
    """One partition of the source. The error IMPORT_CONFLICT says that the two logs diverge.

    ``cleaned_to``: compaction has left one record for each key below this offset.
    ``forgetting_to``: it may have removed tombstones below this offset. ``closed``: the log accepts
    no records, and has no open transaction. ``batches``: without those of aborted transactions.
    ``end``: the copy's end once it has them. ``behind_bytes``: the size of the log after ``end``.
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


# --- Between the brokers of the copying cluster --------------------------------------------------


class LinkProgressRequest(NamedTuple):
    """Ask a broker about the copies that it leads, once its metadata has reached a position."""

    broker_id: Int32
    metadata_index: Int64
    link: str


class LinkProgress(NamedTuple):
    """One copied partition at its leader; the lags are as in ``CopyDescription``."""

    partition_id: Int64
    high_watermark: Int64
    end: LogEnd
    lag_records: Int64
    lag_bytes: Int64
    lag_ms: Int64
    measured: bool
    problem: str | None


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
