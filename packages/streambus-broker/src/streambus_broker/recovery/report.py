"""States what a recovery may lose, and what to do after it: as JSON values and as text. Pure."""

from __future__ import annotations

from collections import Counter
from itertools import groupby
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.backup import format_restore_point
from streambus_broker.controller.votes import VOTERS_MIN
from streambus_broker.coordinators.corrections import build_corrections
from streambus_broker.coordinators.entries import ClaimValue, Kind, QueueValue
from streambus_broker.coordinators.shard import Shard
from streambus_broker.recovery.plan import default_replication_factor
from streambus_broker.recovery.replicas import POSSIBLE_DATA_LOSS, Status
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.recovery.plan import RecoveryPlan

_MEANINGS = {
    Status.COMPLETE: "every acknowledged record is on a surviving replica",
    Status.IN_SYNC: "complete, unless the lost brokers went on serving without the survivors",
    Status.POSSIBLY_BEHIND: "no intact in-sync replica survives; acknowledged records may be lost",
    Status.NO_REPLICA: "all records are lost, except those in tiered storage",
}


def describe(plan: RecoveryPlan) -> dict[str, Any]:
    """The report as JSON values."""
    term, index = plan.newest.position
    return {
        "former_cluster_id": plan.newest.cluster_id,
        "cluster_id": plan.state.cluster.cluster_id,
        "voters": list(plan.membership.voters),
        "learners": list(plan.membership.learners),
        "removed_brokers": sorted(plan.former.brokers.keys() - plan.surveys.keys()),
        "metadata": {"broker": plan.newest.node_id, "term": term, "index": index},
        "partitions": [
            {
                "topic": each.topic,
                "partition": each.partition,
                "status": each.status.value,
                "leader": each.leader,
                "replicas": list(each.replicas),
                "end_offset": each.log.end_offset,
                "max_timestamp_ms": each.log.max_timestamp_ms,
            }
            for each in sorted(plan.choices.values())
        ],
        **_coordination(plan),
        "warnings": list(_warnings(plan)),
        "next_steps": list(_next_steps(plan)),
    }


def _coordination(plan: RecoveryPlan) -> dict[str, list[Any]]:
    groups: list[dict[str, Any]] = []
    rewound, aborted, fenced, ends = [], [], [], plan.end_offsets
    for partition_id, choice in plan.choices.items():
        if choice.topic != COORDINATION_TOPIC:
            continue
        shard = Shard()
        for key, stored in plan.surveys[choice.leader].coordination.get(partition_id, ()):
            shard.replay(shard.next_offset, key, stored)
        groups += [{"group": name, "status": choice.status.value} for name in shard.groups]
        for (kind, name, part), value in build_corrections(shard, ends, 0):
            if isinstance(value, ClaimValue):
                where = {"group": name, "topic": value.topic, "partition": value.partition}
                before = shard.groups[name].claims[int(part)].offset
                rewound.append({**where, "from": before, "to": value.offset})
            elif isinstance(value, QueueValue):
                where = {"group": name, "topic": value.topic, "partition": value.partition}
                before = shard.groups[name].queues[int(part)].cursor
                rewound.append({**where, "from": before, "to": value.cursor})
            elif kind == Kind.TRANSACTION:
                aborted.append(part)
            elif kind == Kind.PRODUCER:
                fenced.append(name)
    return {
        "groups": groups,
        "rewound_offsets": rewound,
        "aborted_transactions": aborted,
        "fenced_transactional_ids": fenced,
    }


def _warnings(plan: RecoveryPlan) -> Iterator[str]:
    surveys, position = plan.surveys.values(), plan.newest.position
    is_known = any(each.seen_position > position for each in surveys)
    yield (
        f"metadata changes after entry {position[1]} {'are' if is_known else 'may be'} lost:"
        " topics, settings, schemas, links, users, grants and revocations"
    )
    first = plan.former.cluster.next_partition_id
    if unknown := {each for survey in surveys for each in survey.logs if each >= first}:
        yield f"{len(unknown)} partitions of lost topics stay on disk, unreadable"
    at_risk = {each.topic for each in plan.choices.values() if each.status in POSSIBLE_DATA_LOSS}
    if COORDINATION_TOPIC in at_risk:
        yield "groups may have lost offsets, and groups that are not listed have lost all of them"
    if at_risk and COORDINATION_TOPIC in plan.former.topics:
        yield "a committed transaction may have lost some of its records or offsets"
    if plan.former.backup is not None:
        yield f"the backup to {plan.former.backup.url} stops; keep it: it may hold newer records"
    if plan.former.tier is not None:
        yield f"tiered storage in {plan.former.tier.url} is suspended: no uploads, no deletions"


def _next_steps(plan: RecoveryPlan) -> Iterator[str]:
    state, count = plan.state, len(plan.surveys)
    yield f"start the recovered brokers ({_format_list(plan.surveys)}) with their usual flags"
    yield "restart all clients, and re-create the links that copy from this cluster"
    if default_replication_factor(state) > state.host_count(plan.surveys):
        yield (
            "to create topics before more brokers have joined:"
            " `streambus cluster settings -c default_replication_factor=-1`"
        )
    if count < len(plan.former.brokers):
        yield "replace the lost brokers: `streambus serve --join HOST:PORT` on empty directories"
    for name, topic in state.topics.items():
        factor = plan.former.topics[name].replication_factor
        counts = [len(each.replicas) for each in topic.partitions]
        grows = (topic.grows or name == COORDINATION_TOPIC) and max(counts) < factor <= VOTERS_MIN
        if min(counts) < factor and not grows:
            yield f"restore the replicas: `streambus topic alter {name} -r {factor}`"
    if plan.former.backup is not None:
        yield "start a backup in a new repository: `streambus backup start URL`"
    if state.tier is not None:
        yield f"resume tiered storage before disks fill: `streambus tier start {state.tier.url}`"


def format_report(report: dict[str, Any]) -> Iterator[str]:
    """The output of `describe` as text, without the next steps."""
    yield "cluster       {former_cluster_id} becomes {cluster_id}".format(**report)
    roles = (_format_list(report[each]) for each in ("voters", "learners", "removed_brokers"))
    yield "brokers       voters: {}; learners: {}; removed: {}".format(*roles)
    yield "metadata      of broker {broker}, up to entry {index}".format(**report["metadata"])
    for status, meaning in _MEANINGS.items():
        if partitions := [each for each in report["partitions"] if each["status"] == status]:
            yield f"partitions    {len(partitions)} {status}: {meaning}"
            yield from _partition_lines(partitions)
    groups = Counter(each["status"] for each in report["groups"])
    yield f"groups        {_format_list(f'{count} {status}' for status, count in groups.items())}"
    for each in report["groups"]:
        if each["status"] in POSSIBLE_DATA_LOSS:
            yield "  {group} may read records again".format(**each)
    for each in report["rewound_offsets"]:
        yield "  {group} is set back in {topic}[{partition}] from {from} to {to}".format(**each)
    yield (
        f"transactions  {len(report['aborted_transactions'])} open ones are aborted,"
        f" {len(report['fenced_transactional_ids'])} transactional ids are fenced"
    )
    yield from (f"warning       {each}" for each in report["warnings"])


def _partition_lines(partitions: list[dict[str, Any]]) -> Iterator[str]:
    """One line per topic: its partitions, and the time of their newest record."""
    by_topic: dict[str, list[dict[str, Any]]] = {}
    for each in partitions:
        by_topic.setdefault(each["topic"], []).append(each)
    for name, topic_partitions in by_topic.items():
        newest_ms = max(each["max_timestamp_ms"] for each in topic_partitions)
        newest = (
            f"newest record {format_restore_point(newest_ms)}" if newest_ms >= 0 else "no records"
        )
        ranges = _format_ranges(each["partition"] for each in topic_partitions)
        yield f"  {name}[{ranges}]: {newest}"


def _format_ranges(numbers: Iterable[int]) -> str:
    """Write ascending numbers as ``0-3, 7``."""
    groups = groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0])
    runs = ([number for _, number in run] for _, run in groups)
    return _format_list(f"{run[0]}-{run[-1]}" if len(run) > 1 else run[0] for run in runs)


def _format_list(values: Iterable[object]) -> str:
    return ", ".join(map(str, values)) or "none"
