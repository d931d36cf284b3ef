"""The result of a replay, with warnings about its side effects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_client._admin.groups import query_coordinators
from streambus_client._network.operations import request_any
from streambus_client.errors import ClientError
from streambus_protocol import DescribeGroupsRequest, DescribeTopicsRequest

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_client._network.operations import Operation, Session

_NAMED_GROUPS_MAX = 10


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The outcome of a replay of dead letters. With ``validate_only``, it is a preview.

    Attributes:
        replayed: the number of records written back, by topic.
        skipped: the number of letters that could not be replayed, by reason. The next replay tries
            them again.
        has_more: whether ``limit`` or an open transaction ended the replay before the last letter.
        warnings: sentences about the effects on other groups and on compacted topics.
    """

    replayed: Mapping[str, int]
    skipped: Mapping[str, int]
    has_more: bool
    warnings: tuple[str, ...]


def side_effects(
    session: Session, group: str, topics: Sequence[str], deadline: float
) -> Operation[tuple[str, ...]]:
    """Describe who else is affected when records are written back to these topics."""
    if not topics:
        return ()
    try:
        request = DescribeGroupsRequest(None, details=True)
        responses = yield from query_coordinators(session, request, deadline)
        described, _ = yield from request_any(
            session, DescribeTopicsRequest(tuple(topics)), deadline
        )
    except ClientError as error:  # the records may be written already, so return the result
        return (*(_readers_warning(topic, []) for topic in topics), f"No details: {error}")
    others = [each for response in responses for each in response.groups if each.group != group]
    warnings = []
    for topic, description in zip(topics, described.topics, strict=True):
        readers = {each.group for each in others if any(p.topic == topic for p in each.partitions)}
        warnings.append(_readers_warning(topic, sorted(readers)))
        settings = {setting.name: setting.value for setting in description.settings}
        if "compact" in settings.get("cleanup_policy", ""):
            warnings.append(
                f"Topic {topic} is compacted: a replayed record replaces newer values of its key."
            )
    return tuple(warnings)


def _readers_warning(topic: str, groups: Sequence[str]) -> str:
    names = ", ".join(groups[:_NAMED_GROUPS_MAX])
    if len(groups) > _NAMED_GROUPS_MAX:
        names += f" and {len(groups) - _NAMED_GROUPS_MAX} more"
    including = f", including these groups: {names}" if groups else ""
    return f"Every consumer of {topic} receives the replayed records{including}."
