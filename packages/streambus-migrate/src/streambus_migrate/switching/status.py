"""A summary of migration progress."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_migrate.checking.groups import target_offsets
from streambus_migrate.source.groups import committed_offsets, list_groups
from streambus_migrate.source.inventory import LATEST, offsets_at
from streambus_migrate.target import State, state_of

if TYPE_CHECKING:
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan

_NEGATIVE_LAG = {
    State.COPYING: "the copy is ahead: the source has lost records",
    State.SWITCHED: "Kafka is ahead: a producer may still write there",
}


async def topic_rows(clusters: Clusters, plan: Plan) -> list[dict[str, Any]]:
    """Return each topic's end offsets on both clusters, and the secondary's lag.

    The source's end and the lag are None for a topic that has changed in Kafka since planning.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    source, rows = clusters.source, []
    found = await source.topics(topic.name for topic in plan.moving)
    for topic in plan.moving:
        state = await state_of(clusters.admin, plan, topic)
        ours = [0] * topic.partitions
        if state not in {State.MISSING, State.FOREIGN}:  # query the copy first, so it never leads
            ours = [each.latest for each in await clusters.admin.offsets(topic.name)]
        remark = topic.change(found.get(topic.name))
        source_end = behind = None
        if not remark:
            ends = await offsets_at(source, topic.places, LATEST)
            theirs = [ends[where] for where in topic.places]
            lags = [there - here for there, here in zip(theirs, ours, strict=False)]
            if state is State.SWITCHED:
                lags = [-lag for lag in lags]
            if min(lags) < 0:
                remark = _NEGATIVE_LAG.get(state, "")
            source_end, behind = sum(theirs), sum(max(0, lag) for lag in lags)
        rows.append(
            {
                "topic": topic.name, "state": state.value, "source end": source_end,
                "copy end": sum(ours), "behind": behind, "remarks": remark,
            }
        )  # fmt: skip
    return rows


async def group_rows(clusters: Clusters, plan: Plan) -> list[dict[str, Any]]:
    """Return each group's state on both clusters, and its offset lag on the target.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    names, rows = {topic.name for topic in plan.moving}, []
    there = await list_groups(clusters.source)
    here = {group.name: group.state for group in await clusters.admin.list_groups()}
    for group in plan.groups:
        theirs = await committed_offsets(clusters.source, group)
        ours = await target_offsets(clusters.admin, group)
        lags = (at - ours.get(where, 0) for where, at in theirs.items() if where[0] in names)
        rows.append(
            {
                "group": group, "in the source": there.get(group, "deleted").lower(),
                "on the target": here.get(group, "not moved"),
                "behind": sum(max(0, lag) for lag in lags),
            }
        )  # fmt: skip
    return rows
