"""The commands of links between clusters; `links` decides what they mean.

Each command names the revision of the link that it was decided on. So a command that arrives late,
from a former controller for example, is refused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.command_kinds import kind

if TYPE_CHECKING:
    from collections.abc import Mapping


@kind(90, level=2)
class SetLink:
    """Create, change or delete a link.

    Attributes:
        link: Its name.
        revision: Its present revision; 0 where it does not exist.
        record: Its new form, as `LinkRecord`; None deletes it.
    """

    link: str
    revision: int
    record: tuple[Any, ...] | None


@kind(91, level=2)
class CopyTopic:
    """Create the copy of a topic, or give it the partitions and settings of its source.

    Attributes:
        link: The link's name.
        revision: The link's revision.
        topic: The topic's name in both clusters.
        topic_id: Its id in this cluster.
        source_id: Its id in the source.
        generation: See `CopyRecord`.
        partitions: How many partitions the source has.
        replication_factor: Replicas of each partition of a new topic; 0 where it has to exist.
        settings: The source's settings, already typed.
        partitions_max: How many partitions all topics together may have.
        forks: For a reversal, where the source's partitions ended at their promotion.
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


@kind(92, level=2)
class ChangeCopy:
    """Move a copy from one state to another.

    Attributes:
        link: The link's name.
        revision: The link's revision.
        topic: The topic's name.
        topic_id: Its id in this cluster.
        before: The state that the copy must have.
        after: Its new state.
        problem: Why it stops.
        forks: For a promotion, where its partitions end.
        cleaned: (partition, offset) to add to `CopyRecord.cleaned`.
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


@kind(93, level=2)
class CutCopy:
    """Truncate the log of every replica of a partition; the leader has saved the tail.

    Attributes:
        link: The link's name.
        revision: The link's revision.
        topic: The topic's name.
        topic_id: Its id in this cluster.
        partition: The partition's number.
        cut: As `Cut`.
    """

    link: str
    revision: int
    topic: str
    topic_id: bytes
    partition: int
    cut: tuple[Any, ...]


LinkCommand = SetLink | CopyTopic | ChangeCopy | CutCopy
