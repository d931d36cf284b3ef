"""Find the groups that still use a cluster after their topics have left it.

The offset that was last copied shows whether a group has committed in Kafka since the cutover. For
the other direction, a rollback stores the target's offsets of each group that it moves back.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

from streambus_client import TopicPartition
from streambus_client.runtime.denials import suppress_denial
from streambus_migrate.checking.groups import target_offsets
from streambus_migrate.checking.stranded import find_divergences
from streambus_migrate.errors import SourceRefusalError
from streambus_migrate.source.groups import committed_offsets, list_groups, read_subscriptions
from streambus_migrate.switching.groups import moved_back_key, offset_key
from streambus_migrate.target import MigrationState, fetch_migration_states
from streambus_protocol import is_late_commit

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic


async def find_reads_without_offsets(
    clusters: Clusters, group: str, on_source: Mapping[tuple[str, int], int]
) -> list[TopicPartition]:
    """Return where a group that moved before a topic was copied has passed its offset in Kafka.

    Its members began there by their reset policy, so they may have skipped records.

    Raises:
        ClientError: The target does not respond.
    """
    on_target = await target_offsets(clusters.admin, group)
    ahead = [tp for tp, offset in sorted(on_source.items()) if on_target.get(tp, -1) > offset]
    if not ahead:
        return []
    ids = {}
    for name in {name for name, _ in on_source}:
        ids[name] = (await clusters.importer.position(TopicPartition(name, 0))).topic_id
    await clusters.checkpoints.refresh()
    entry = clusters.checkpoints.entry
    moved = {name for name, number in on_source if entry(offset_key(ids[name], number, group))}
    return [TopicPartition(*tp) for tp in ahead if moved and tp[0] not in moved]


async def describe_groups_left(
    clusters: Clusters, plan: Plan, topics: Collection[PlannedTopic]
) -> dict[str, list[str]]:
    """Describe, by topic, the groups that use the cluster which is not its primary.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    switched = {}
    others = set()
    states = await fetch_migration_states(clusters.admin, plan, topics)
    for topic in topics:
        if states[topic.name] is MigrationState.SWITCHED:
            switched[topic.name] = topic
        else:
            others.add(topic.name)
    if not (switched or others):
        return {}
    with nullcontext() if switched else suppress_denial():  # a copy is verified without them
        await clusters.checkpoints.refresh()
    moved_back = {
        group: {(name, number): offset for name, number, offset in entry.value}
        for group, entry in clusters.checkpoints.members(moved_back_key(plan)).items()
        if group not in plan.groups_staying
    }
    found = await _find_on_target(clusters, moved_back, others) if others else []
    if switched:
        found += await _find_in_kafka(clusters, plan, switched, {*plan.groups_staying, *moved_back})
    lines: dict[str, list[str]] = {}
    for name, line in found:
        lines.setdefault(name, []).append(line)
    return lines


async def _find_in_kafka(
    clusters: Clusters, plan: Plan, switched: Mapping[str, PlannedTopic], staying: set[str]
) -> list[tuple[str, str]]:
    source = clusters.source
    active = await read_subscriptions(source)
    found = []
    for group in sorted({*await list_groups(source), *plan.groups} - staying):
        try:
            on_source = await committed_offsets(source, group)
        except SourceRefusalError:
            if group in plan.groups:
                raise
            continue  # `report_unplanned` names it
        remedy = (
            f"run `streambus migrate groups PLAN --group {group}`, or add it to `groups_staying`"
        )
        subscribed = switched.keys() & active.get(group, ())
        committed = switched.keys() & {name for name, _ in on_source}
        on_target = await target_offsets(clusters.admin, group) if committed else {}
        for name in sorted(subscribed | committed):
            if name in subscribed:
                problem = f"still reads {name} in Kafka: stop it, and {remedy}"
            elif await _has_late_offset(clusters, group, switched[name], on_source, on_target):
                problem = f"has offsets of {name} only in Kafka: {remedy}"
            else:
                continue
            found.append((name, f"group {group} {problem}"))
    return found


async def _has_late_offset(
    clusters: Clusters,
    group: str,
    topic: PlannedTopic,
    on_source: Mapping[tuple[str, int], int],
    on_target: Mapping[tuple[str, int], int],
) -> bool:
    topic_id = (await clusters.importer.position(TopicPartition(topic.name, 0))).topic_id

    def is_late_at(tp: tuple[str, int], offset: int) -> bool:
        last_copied = clusters.checkpoints.get(offset_key(topic_id, tp[1], group))
        return is_late_commit(offset, on_target.get(tp), last_copied)

    late = [
        tp for tp in topic.topic_partitions if tp in on_source and is_late_at(tp, on_source[tp])
    ]
    if not late:
        return False
    # A group moves no further than the offset at which the logs diverge.
    limits = {each.tp: each.start for each in await find_divergences(clusters, topic)}
    return any(is_late_at(tp, min(on_source[tp], limits.get(tp, on_source[tp]))) for tp in late)


async def _find_on_target(
    clusters: Clusters,
    moved_back: Mapping[str, Mapping[tuple[str, int], int]],
    names: Collection[str],
) -> list[tuple[str, str]]:
    found = []
    for group, before in sorted(moved_back.items()):
        offsets = await target_offsets(clusters.admin, group)
        further = {tp[0] for tp, offset in offsets.items() if offset > before.get(tp, offset)}
        for name in sorted(further.intersection(names)):
            problem = f"group {group} has read {name} on the target since the rollback"
            found.append((name, f"{problem}: stop it there, and repeat `migrate rollback`"))
    return found
