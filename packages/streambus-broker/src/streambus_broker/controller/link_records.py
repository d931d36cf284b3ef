"""Metadata records of links between clusters, and of the topics that they copy.

States of a link, and of each of its copies:

    FOLLOWING ◄──► DRAINING ──► SEALED ──► PROMOTED       immediate promotion skips DRAINING
    REWINDING ──► FOLLOWING ──► STOPPED ──► PROMOTED      a copy may skip any of these
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.config.topics import THROTTLE_SETTINGS, TIER_SETTINGS
from streambus_protocol import LinkOffset, LogEnd, NamedTuple, OffsetRange

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

FOLLOWING = "following"
"""Leaders copy records from the source."""
DRAINING = "draining"
"""The link closes the source's topics to producers, and copies their last records."""
SEALED = "sealed"
"""Leaders have stopped copying. Each topic is promoted once its end offsets are committed."""
PROMOTED = "promoted"
"""The copy has become an ordinary topic that accepts writes from producers."""
REWINDING = "rewinding"
"""After a link reversal, the former source saves and truncates records that were never copied."""
STOPPED = "stopped"
"""Copying has stopped because the source's log no longer matches. An operator must intervene."""


LOCAL_SETTINGS = (
    THROTTLE_SETTINGS
    | TIER_SETTINGS
    | {
        "min_insync_replicas",
        "schema_validation",
        "unclean_leader_election",
    }
)
"""Topic settings that a link does not copy, because they depend on the destination cluster."""


class LinkRecord(NamedTuple):
    """The configuration and state of one cluster link. It contains no credentials.

    Attributes:
        source: The addresses that the operator gave, comma-separated.
        topics: Patterns of the topics to copy.
        groups: Name patterns of the consumer groups whose offsets are copied.
        profile: The name of the folder with credentials; empty for a source without TLS.
        reverses: Whether this link reverses an earlier link. If so, local topics are truncated
            where they diverge from their promoted copies, and then replicate from those copies.
        cluster_id: The source cluster's id; brokers of any other cluster are refused.
        brokers: The addresses that the source's brokers advertised last.
        state: The link's state; the module's docstring lists the states.
        revision: Rises with each change, even if the link is re-created.
    """

    source: str
    topics: tuple[str, ...]
    groups: tuple[str, ...]
    profile: str
    reverses: bool = False
    cluster_id: str = ""
    brokers: tuple[str, ...] = ()
    state: str = FOLLOWING
    revision: int = 0

    @property
    def is_mirroring(self) -> bool:
        """Whether the link reads from its source."""
        return self.state in (FOLLOWING, DRAINING)

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> LinkRecord:
        """Decode the record from the list stored in the metadata."""
        return cls._make(tuple(each) if isinstance(each, list) else each for each in row)


class LinkTruncation(NamedTuple):
    """The truncation of one partition of the former source when a cluster link is reversed.

    Attributes:
        offset: Records from this offset on are discarded, unless their leader epoch is
            ``first_epoch`` or later.
        first_epoch: The first leader epoch after the truncation.
        common_offset: The offset below which both clusters had identical records; at least
            ``offset``.
        shortens: Whether the log was longer than ``offset``.
        record_count: How many records came after ``common_offset``.
        file: The broker and the file in which the records after ``common_offset`` were saved; empty
            if there were none.
        common_file: The broker and the file that keep the records between ``offset`` and
            ``common_offset``.
    """

    offset: int
    first_epoch: int
    common_offset: int
    shortens: bool
    record_count: int
    file: str
    common_file: str


class DroppedRecords(NamedTuple):
    """The records that a forced promotion has dropped from one partition.

    Attributes:
        partition: The partition's number.
        first_epoch: The leader epoch that began with the drop; only earlier epochs are affected.
        ranges: The dropped offsets, ascending.
        fork: The end offset of the last batch before the first dropped range.
        kept_end: The end of the last copied record that was retained.
        record_count: How many records were dropped.
        file: The broker and the file in which the dropped records were saved.
    """

    partition: int
    first_epoch: int
    ranges: tuple[OffsetRange, ...]
    fork: LogEnd
    kept_end: LogEnd
    record_count: int
    file: str

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> DroppedRecords:
        """Decode the record from the list stored in the metadata."""
        raw = cls._make(row)
        return raw._replace(
            ranges=_ranges(raw.ranges), fork=LogEnd(*raw.fork), kept_end=LogEnd(*raw.kept_end)
        )


class MirrorRecord(NamedTuple):
    """The record that marks a topic as a copy of another cluster's topic. It outlives its link.

    Attributes:
        link: The link's name.
        source_id: The topic's id in the source.
        generation: A counter that identifies the newer of two linked topics. It is the source
            topic's generation plus one, or plus two after a promotion that dropped records. A link
            reversal never truncates the topic with the higher generation.
        state: The copy's state; the module's docstring lists the states.
        problem: Why copying has stopped, or which data was missing when the copy was promoted.
        forks: The end offset of each partition at the time of a promotion. These are the source
            topic's offsets in state REWINDING, and this topic's own in state PROMOTED.
        cuts: The truncations made by a link reversal, by partition number.
        cleaned: For each partition, the offset up to which the source had compacted it when copying
            began. The value is 0 for a partition that was empty then, because its copy must include
            the very first records. An empty partition that waits for an import has no entry.
        drops: The records that its promotion has dropped.
        former_drops: The drops of earlier promotions, for replicas that have been offline since.
    """

    link: str
    source_id: bytes
    generation: int
    state: str
    problem: str
    forks: tuple[LogEnd, ...]
    cuts: Mapping[int, LinkTruncation]
    cleaned: Mapping[int, int]
    drops: tuple[DroppedRecords, ...] = ()
    former_drops: tuple[DroppedRecords, ...] = ()

    @property
    def all_drops(self) -> tuple[DroppedRecords, ...]:
        """The offset ranges that forced promotions have deleted from this topic, oldest first."""
        return (*self.former_drops, *self.drops)

    def row(self) -> tuple[Any, ...]:
        """Encode the record; releases before level 4 can read it if it has no `DroppedRecords`."""
        return self if self.drops or self.former_drops else self[:-2]

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> MirrorRecord:
        """Decode the record from the list stored in the metadata."""
        raw = cls(*row)
        cuts = {number: LinkTruncation._make(cut) for number, cut in raw.cuts.items()}
        return raw._replace(
            forks=tuple(map(LogEnd._make, raw.forks)),
            cuts=cuts,
            drops=tuple(map(DroppedRecords.from_row, raw.drops)),
            former_drops=tuple(map(DroppedRecords.from_row, raw.former_drops)),
        )


class TopicCheckpoint(NamedTuple):
    """A topic's end offsets and open transactions at a checkpoint of an atomic cluster link.

    Attributes:
        topic_id: The id of the copy in this cluster.
        ends: The end offset of each partition; empty if the checkpoint excludes the topic.
        undecided: For each partition, the ranges before its end that belong to open transactions.
    """

    topic_id: bytes
    ends: tuple[int, ...]
    undecided: tuple[tuple[OffsetRange, ...], ...]

    def for_partition(self, partition: int) -> tuple[int, tuple[OffsetRange, ...]]:
        """Return a partition's end offset and the offset ranges of its open transactions.

        A partition that was created after the checkpoint is treated as empty.
        """
        if partition >= len(self.ends):
            return 0, ()
        return self.ends[partition], self.undecided[partition]

    def stable_offset(self, partition: int) -> int:
        """Return a partition's last stable offset; a forced promotion keeps all earlier records."""
        end, undecided = self.for_partition(partition)
        return undecided[0][0] if undecided else end


class Checkpoint(NamedTuple):
    """A fully copied state of an atomic link's source, in which no transaction is partly committed.

    Attributes:
        number: A sequence number that keeps a delayed checkpoint from replacing a newer checkpoint.
        time_ms: When it was requested from the source; -1 while the link has no checkpoint.
        topics: The link's topics at that time, by name.
        offsets: The offsets of the transactional groups.
    """

    number: int
    time_ms: int
    topics: Mapping[str, TopicCheckpoint]
    offsets: tuple[LinkOffset, ...]

    def rollback_target(
        self, name: str, topic_id: bytes, copy: MirrorRecord
    ) -> TopicCheckpoint | None:
        """Return the offsets to which a forced promotion rolls a mirrored topic back.

        Returns None if this checkpoint does not cover the topic.
        """
        if (known := self.topics.get(name)) is not None:
            return known if known.ends and known.topic_id == topic_id else None
        # A topic added after the checkpoint counts as empty at that time, unless a link reversal or
        # compaction at the source shows that the topic has older records.
        if self.time_ms < 0 or copy.state == REWINDING or copy.cuts or any(copy.cleaned.values()):
            return None
        return TopicCheckpoint(topic_id, (), ())

    def compaction_limit(self, name: str, topic_id: bytes, partition: int) -> int | None:
        """Return the offset up to which a mirrored partition may be compacted.

        Returns None if this checkpoint excludes the topic.
        """
        known = self.topics.get(name)
        if known is None or known.topic_id != topic_id:
            return 0
        return known.stable_offset(partition) if known.ends else None

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> Checkpoint:
        """Decode the record from the list stored in the metadata."""
        number, time_ms, stored, offsets = row
        topics = {
            name: TopicCheckpoint(topic_id, tuple(ends), tuple(map(_ranges, undecided)))
            for name, (topic_id, ends, undecided) in stored.items()
        }
        commits = (
            each._replace(finished=_ranges(each.finished))
            for each in map(LinkOffset._make, offsets)
        )
        return cls(number, time_ms, topics, tuple(commits))


NO_CHECKPOINT = Checkpoint(0, -1, {}, ())


def _ranges(rows: Sequence[Any]) -> tuple[OffsetRange, ...]:
    return tuple(map(OffsetRange._make, rows))
