"""Copy consumer group offsets unchanged, since copied records keep their offsets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client import TopicPartition
from streambus_client.errors import GroupNotEmptyError, GroupNotFoundError
from streambus_migrate.source.groups import read_commits
from streambus_migrate.source.inventory import high_watermarks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from streambus_migrate.clusters import Clusters

MOVED, ACTIVE = "moved", "is active here, and further than in the source"
BEHIND, WAITING = "has members here, and was further in the source: stop them", "waits for the copy"


def offsets_to_set(
    source_offsets: Mapping[tuple[str, int], int],
    ours: Mapping[tuple[str, int], int],
    end_offsets: Mapping[tuple[str, int], int],
) -> tuple[dict[TopicPartition, int], list[TopicPartition]]:
    """Decide which of a consumer group's offsets to commit on the target. Pure.

    Args:
        source_offsets: The group's offsets in the source, for the topics that move.
        ours: The group's offsets in the target, which are never rewound.
        end_offsets: The end offset of each partition on the target.

    Returns:
        The offsets to set, and the partitions whose copy does not reach the offset yet.
    """
    updates, waiting = {}, []
    for tp, offset in source_offsets.items():
        if offset > end_offsets.get(tp, -1):
            waiting.append(TopicPartition(*tp))
        elif offset > ours.get(tp, -1):
            updates[TopicPartition(*tp)] = offset
    return updates, waiting


async def move_group(
    clusters: Clusters,
    group: str,
    topics: Collection[str],
    warn: Callable[[str], None] = lambda _: None,
) -> dict[str, Any]:
    """Set a group's offsets on the target to those of the source.

    A group that has members on the target is left alone, and offsets are never rewound. Their
    metadata is not copied; ``warn`` is called if they have any.

    Returns:
        A report row: the action taken, and how many partitions it concerned.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    committed = await read_commits(clusters.source, group)
    source_offsets = {tp: offset for tp, (offset, _) in committed.items() if tp[0] in topics}
    target_offsets: dict[tuple[str, int], int] = {}
    has_members = False
    try:
        found = await clusters.admin.describe_group(group)
    except GroupNotFoundError:
        pass
    else:
        has_members = bool(found.members)
        target_offsets = {
            (each.topic, each.partition): each.offset
            for each in found.partitions
            if each.offset is not None
        }
    end_offsets = {
        tp: (await clusters.importer.position(TopicPartition(*tp))).next_offset
        for tp in source_offsets
    }
    updates, waiting = offsets_to_set(source_offsets, target_offsets, end_offsets)
    if has_members:
        outcome = BEHIND if updates or waiting else ACTIVE
        return {"group": group, "outcome": outcome, "partitions": 0}
    if updates:
        try:
            await clusters.admin.reset_group(group, dict(updates))
        except GroupNotEmptyError:  # a member has just joined
            return {"group": group, "outcome": BEHIND, "partitions": 0}
    if count := sum(bool(committed[tp][1]) for tp in updates):
        warn(f"group {group}: {count} offsets were copied without their metadata")
    outcome = f"{WAITING} of {waiting[0]}" if waiting else MOVED
    for tp, end in (await high_watermarks(clusters.source, waiting)).items():
        if source_offsets[tp] > end:  # beyond the source's log end, so the target never reaches it
            outcome = (
                f"has offset {source_offsets[tp]} in {TopicPartition(*tp)}, which ends at {end}:"
                " reset the group in Kafka"
            )
    return {"group": group, "outcome": outcome, "partitions": len(updates)}
