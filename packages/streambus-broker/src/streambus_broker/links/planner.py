"""Which topics a link copies, and which commands bring the copies in line with the source. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_128_digest

from streambus_broker.config.topics import SINGLE_TOPIC_SETTINGS, parse_topic_settings
from streambus_broker.controller.commands import ChangeCopy, CopyTopic
from streambus_broker.controller.link_records import OWN_SETTINGS, STOPPED
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.controller.link_records import CopyRecord, LinkRecord, TopicCheckpoint
    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_protocol import LogEnd, SourceTopic

PATTERNS_MAX = 256
_NOT_COPIED = OWN_SETTINGS | SINGLE_TOPIC_SETTINGS
MISSING = (
    "the source does not list this topic: it was deleted, or the link may not read it any more;"
    " delete the copy if it is not needed"
)


class Link(NamedTuple):
    """A snapshot of a link's name and record."""

    name: str
    record: LinkRecord

    def copies(self, state: ClusterState) -> Iterator[tuple[TopicRecord, CopyRecord]]:
        """Return the local topics that this link copies and that are not yet promoted."""
        for topic in list(state.topics.values()):
            copy = topic.read_only_copy
            if copy is not None and copy.link == self.name:
                yield topic, copy

    def checkpoint_of(self, state: ClusterState, topic: TopicRecord) -> TopicCheckpoint | None:
        """Return the checkpoint to which a forced promotion rolls this topic back, or None."""
        checkpoint = state.checkpoints.get(self.name)
        if checkpoint is None or topic.copy is None:
            return None
        return checkpoint.covering(topic.name, topic.topic_id, topic.copy)

    def change(
        self,
        topic: TopicRecord,
        after: str,
        problem: str = "",
        *,
        forks: tuple[LogEnd, ...] = (),
        cleaned: tuple[tuple[int, int], ...] = (),
    ) -> ChangeCopy:
        """Create the metadata command that changes a copied topic's state to ``after``."""
        assert topic.copy is not None
        return ChangeCopy(
            self.name, self.record.revision, topic.name, topic.topic_id, topic.copy.state, after,
            problem, forks, cleaned,
        )  # fmt: skip

    def stop(self, topic: TopicRecord, why: str) -> ChangeCopy:
        """Create the metadata command that stops copying a topic, and records the reason."""
        remedy = f"to copy it from the beginning: `streambus topic delete {topic.name}` here"
        return self.change(topic, STOPPED, f"{why}; {remedy}")


class Plan(NamedTuple):
    """The metadata changes needed to make the local copies match the source's topics.

    Attributes:
        commands: The metadata commands for the controller to propose.
        conflicts: For each source topic that cannot be copied, the reason, by topic name.
    """

    commands: list[CopyTopic | ChangeCopy]
    conflicts: dict[str, str]


def matches(name: str, patterns: Iterable[str]) -> bool:
    """Whether any pattern matches the name; the only wildcard is ``*``, for any text."""
    return any(_covers(each, name) for each in patterns)


def _covers(pattern: str, name: str) -> bool:
    """Match without a regular expression: compiling a caller's patterns would stall the broker."""
    if "*" not in pattern:
        return name == pattern
    head, *middle, tail = pattern.split("*")
    position = len(head)
    for part in middle:
        found = name.find(part, position)
        if found < 0:
            return False
        position = found + len(part)
    return name.startswith(head) and name[position:].endswith(tail)


def check_patterns(*patterns: str) -> None:
    """Check the limits on a request's name patterns, which bound the cost of matching.

    Raises:
        RefusedError: The patterns are too numerous or too long.
    """
    text = "".join(patterns)
    if max(len(patterns), text.count("*")) > PATTERNS_MAX or len(text) > PATTERNS_MAX * 250:
        detail = f"a link has at most {PATTERNS_MAX} patterns and wildcards: use shorter patterns"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)


def plan(
    state: ClusterState, link: Link, listed: Iterable[SourceTopic], factor: int, partitions_max: int
) -> Plan:
    """Compare the source's topics with those of this cluster.

    Args:
        state: This cluster's metadata.
        link: The link.
        listed: The source's topics that match the link's patterns.
        factor: The replication factor of new copies.
        partitions_max: How many partitions this cluster may have.
    """
    planned = Plan([], {})
    for source in listed:
        here = state.topics.get(source.name)
        copy = None if here is None else here.read_only_copy
        if source.origin_cluster_id == state.cluster.cluster_id:
            continue  # that topic is itself a mirror of one in this cluster
        if here is None:
            planned.commands.append(_copy(state, link, source, factor, partitions_max))
        elif copy is not None and copy.link == link.name and (why := _why_obsolete(copy, source)):
            if copy.state != STOPPED:
                planned.commands.append(link.stop(here, why))
        elif conflict := _conflict(state, link, here, source):
            planned.conflicts[source.name] = conflict
        elif (
            copy is None
            or copy.link != link.name
            or len(source.leaders) > len(here.partitions)
            or not _settings(source).items() <= here.overrides.items()
        ):
            planned.commands.append(_copy(state, link, source, 0, partitions_max))
    return planned


def _why_obsolete(copy: CopyRecord, source: SourceTopic) -> str:
    """Explain why a copy can no longer follow its source topic; empty if it still can."""
    if copy.source_id != source.topic_id:
        return "the source has deleted this topic, and created another with the same name"
    if source.dropped and copy.generation <= source.generation:
        return "a forced promotion of the source has dropped records that the copy may have"
    return ""


def _conflict(state: ClusterState, link: Link, here: TopicRecord, source: SourceTopic) -> str:
    """Explain why a topic of this cluster cannot follow the source's topic; empty if it can."""
    copy = here.read_only_copy
    if copy is not None and copy.link != link.name and copy.link in state.links:
        return f"link {copy.link!r} copies a topic of this name already"
    if copy is not None and copy.source_id == source.topic_id:
        return ""
    former = here.copy
    if former and former.source_id == source.topic_id and former.generation > source.generation:
        return "it was promoted here: run `streambus link reverse` on the other cluster"
    if copy is not None or source.origin_id != here.topic_id or not source.forks:
        return "another topic of this name exists here: leave it out, or save and delete it"
    if not link.record.reverses:
        return "the source holds its promoted copy: follow that with `streambus link reverse`"
    if len(here.partitions) > len(source.leaders):
        return (
            f"it has {len(here.partitions)} partitions here: add partitions to the source to match"
        )
    return ""


def _copy(
    state: ClusterState, link: Link, source: SourceTopic, factor: int, partitions_max: int
) -> CopyTopic:
    here = state.topics.get(source.name)
    unique = f"{state.cluster.cluster_id} {state.index} {source.name}".encode()
    return CopyTopic(
        link.name,
        link.record.revision,
        source.name,
        xxh3_128_digest(unique) if here is None else here.topic_id,
        source.topic_id,
        source.generation + 1,
        len(source.leaders),
        factor,
        _settings(source),
        partitions_max,
        source.forks if here is not None and here.read_only_copy is None else (),
    )


def _settings(source: SourceTopic) -> dict[str, int | bool | str]:
    """The settings that a copy inherits; unknown settings of later releases are omitted."""
    known, _ = parse_topic_settings(source.settings)
    return {key: value for key, value in known.items() if key not in _NOT_COPIED}
