"""Metadata records of links between clusters, and of the topics that they copy.

States of a link, and of each of its copies:

    FOLLOWING ◄──► DRAINING ──► SEALED ──► PROMOTED       immediate promotion skips DRAINING
    REWINDING ──► FOLLOWING ──► STOPPED ──► PROMOTED      a copy may skip any of these
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import LogEnd, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

FOLLOWING = "following"
"""Leaders copy records from the source."""
DRAINING = "draining"
"""The link closes the source's topics to producers, and copies their last records."""
SEALED = "sealed"
"""Leaders have stopped copying. Each topic is promoted once its end offsets are committed."""
PROMOTED = "promoted"
"""Producers may write here."""
REWINDING = "rewinding"
"""A former source saves and truncates the records that its promoted copy lacks."""
STOPPED = "stopped"
"""The source's log does not continue the copy. Only an operator ends this state."""

OWN_SETTINGS = frozenset({"min_insync_replicas", "schema_validation"})
"""Settings that a copy does not take from its source: they depend on its own cluster."""


class LinkRecord(NamedTuple):
    """One link. It holds no secret.

    Attributes:
        source: The addresses that the operator gave, comma-separated.
        topics: Patterns of the topics to copy.
        groups: Patterns of the groups whose offsets follow.
        profile: The name of the folder with credentials; empty for a source without TLS.
        reverses: Whether topics here are truncated to follow their promoted copies.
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
    def copies(self) -> bool:
        """Whether the link reads from its source."""
        return self.state in (FOLLOWING, DRAINING)

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> LinkRecord:
        """Read the stored form."""
        return cls._make(tuple(each) if isinstance(each, list) else each for each in row)


class Cut(NamedTuple):
    """How a reversal truncates one partition.

    Attributes:
        offset: Records from this offset on are void, unless they are of ``first_epoch`` or later.
        first_epoch: The leader epoch that began with the cut.
        common_offset: Both clusters had the same records below it; at least ``offset``.
        shortens: Whether the log was longer than ``offset``.
        record_count: How many records came after ``common_offset``.
        file: Which broker keeps these records, in which file; empty if there were none.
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


class CopyRecord(NamedTuple):
    """The record that marks a topic as a copy of another cluster's topic. It outlives its link.

    Attributes:
        link: The link's name.
        source_id: The topic's id in the source.
        generation: The source's generation plus one. A reversal never truncates the topic with the
            higher generation.
        state: The copy's state; the module's docstring lists the states.
        problem: Why the copy has stopped, or what it lacked at its promotion.
        forks: Where each partition ended at a promotion: the source's while this copy rewinds, its
            own once it is promoted.
        cuts: How a reversal has truncated partitions, by their numbers.
        cleaned: The offset up to which the source had compacted partitions when their copying
            began. A partition that was empty then has 0: its copy must not miss the first records.
            An empty partition that waits for an import has no entry.
    """

    link: str
    source_id: bytes
    generation: int
    state: str
    problem: str
    forks: tuple[LogEnd, ...]
    cuts: Mapping[int, Cut]
    cleaned: Mapping[int, int]

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> CopyRecord:
        """Read the stored form."""
        raw = cls._make(row)
        cuts = {number: Cut._make(cut) for number, cut in raw.cuts.items()}
        return raw._replace(forks=tuple(map(LogEnd._make, raw.forks)), cuts=cuts)
