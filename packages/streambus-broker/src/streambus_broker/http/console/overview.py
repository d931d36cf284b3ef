"""The first page: current problems, the last ten minutes, topics, groups and brokers."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.controller.describe import troubles
from streambus_broker.http.console.broker_page import health_of
from streambus_broker.http.console.group_page import group_command, verdict
from streambus_broker.http.console.groups import described, with_progress
from streambus_broker.http.console.wording import counted, shell_word
from streambus_broker.network.peers import PeerError
from streambus_protocol import DescribeClusterRequest, DescribeClusterResponse, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.http.console.groups import Group
    from streambus_broker.http.console.visit import Context, Visit
    from streambus_protocol import ClusterMember, PartitionTrouble

ROWS_MAX = 200
_NAMED_MAX = 3


class Worry(NamedTuple):
    """A problem that needs an operator.

    Attributes:
        problem: A description of the problem.
        remedy: Advice for the operator.
        command: A command that helps; empty for none.
        topic: The topic that it is about; empty for none.
        group: The group that it is about; empty for none.
    """

    problem: str
    remedy: str = ""
    command: str = ""
    topic: str = ""
    group: str = ""


class TopicRow(NamedTuple):
    """One topic of the list.

    Attributes:
        name: Its name.
        partitions: How many it has.
        replicas: The number of replicas of each partition.
        offsets: Offsets between the first and the last, if every partition is held here.
        size_bytes: The size of their records in bytes.
        is_troubled: Whether a partition needs attention.
    """

    name: str
    partitions: int
    replicas: int
    offsets: int | None
    size_bytes: int | None
    is_troubled: bool


async def overview(visit: Visit) -> Context:
    """Gather the page's data."""
    broker, state = visit.broker, visit.broker.node.state
    troubled = [each for each in troubles(state) if visit.may("describe", "topic", each.topic)]
    names = {each.topic for each in troubled}
    wanted = visit.text("find").strip().lower()
    topics = [
        each
        for each in sorted(state.topics.values(), key=lambda each: each.name)
        if visit.may("describe", "topic", each.name)
    ]
    own = [each for each in topics if not each.name.startswith("__")]
    fitting = [
        each for each in (topics if wanted.startswith("__") else own) if wanted in each.name.lower()
    ]
    known, problems = await described(visit)
    groups = await with_progress(visit, known)
    groups.sort(key=lambda each: (-each.lag, each.known.group))
    worries = [*await _of_brokers(visit), *_of_partitions(troubled), *map(Worry, problems)]
    worries += [_stall(each) for each in groups if each.is_stalled]
    members: tuple[ClusterMember, ...] = ()
    if visit.may("describe", "cluster"):
        request = DescribeClusterRequest()
        members = (await visit.visitor.ask(request, DescribeClusterResponse)).members
    return {
        "title": "Overview",
        "worries": worries,
        "calm": _calm(visit),
        "topics": [_row(visit, each, each.name in names) for each in fitting[:ROWS_MAX]],
        "topic_count": len(fitting),
        "find": visit.text("find"),
        "groups": [each for each in groups if wanted in each.known.group.lower()][:ROWS_MAX],
        "group_problems": problems,
        "members": members,
        "controller": broker.quorum.controller,
        "command": "streambus cluster health",
    }


def _stall(group: Group) -> Worry:
    name = group.known.group
    return Worry(f"Group {name} is stalled.", verdict(group), group_command(name), group=name)


def _row(visit: Visit, topic: TopicRecord, is_troubled: bool) -> TopicRow:
    logs = [
        visit.broker.node.logs.get((topic.name, number)) for number in range(len(topic.partitions))
    ]
    here = [each for each in logs if each is not None]
    whole = len(here) == len(logs)
    return TopicRow(
        topic.name,
        len(topic.partitions),
        topic.replication_factor if topic.partitions else 0,
        sum(each.high_watermark - each.earliest_offset for each in here) if whole else None,
        sum(each.size_bytes for each in here) if whole else None,
        is_troubled,
    )


def _calm(visit: Visit) -> str:
    """The sentence for a cluster without problems."""
    if not visit.may("describe", "cluster"):  # the problems of brokers are hidden
        return "Nothing that you may see needs you."
    count = len(visit.broker.node.state.brokers)
    if count == 1:
        return "The broker works; nothing needs you."
    return f"All {count} brokers are in sync; nothing needs you."


async def _of_brokers(visit: Visit) -> list[Worry]:
    """The problems of all brokers, the worst first; each broker knows only its own health."""
    if not visit.may("describe", "cluster"):
        return []
    node = visit.broker.node
    worries, asked = [], {node.config.node_id}
    for broker in node.state.brokers.values():
        if broker.fenced:
            worries.append(
                Worry(
                    f"Broker {broker.broker_id} at {broker.host}:{broker.port} is away.",
                    "Start it again. If it is lost, another one can take its place:",
                    f"streambus cluster replace {broker.broker_id}",
                )
            )
            continue
        asked.add(broker.broker_id)
        if broker.read_only:
            worries.append(
                Worry(
                    f"Broker {broker.broker_id} takes no writes: its storage refuses them.",
                    "Make room on its disk; it goes on by itself.",
                )
            )
    ailing: dict[str, list[str]] = {}
    answers = await asyncio.gather(*(_ailments(visit, each) for each in sorted(asked)))
    for broker_id, ailments in zip(sorted(asked), answers, strict=True):
        for each in ailments:
            ailing.setdefault(each, []).append(str(broker_id))
    for ailment, ids in ailing.items():
        worries.append(Worry(f"Broker{'s' * (len(ids) > 1)} {', '.join(ids)}, {ailment}."))
    return worries


async def _ailments(visit: Visit, broker_id: int) -> list[str]:
    """Name a broker's components that are not well, each with its reason."""
    try:
        health = await health_of(visit, broker_id)
    except PeerError as error:
        return [f"no answer: {error}"]
    return [
        f"{part.name.replace('_', ' ')}: {part.reason}"
        for part in health.components
        if part.status != "ok" and part.name != "partitions"
    ]


def _of_partitions(troubled: Iterable[PartitionTrouble]) -> Iterator[Worry]:
    """The problems of partitions, the worst first."""
    kinds: dict[str, list[PartitionTrouble]] = {}
    for each in troubled:
        kinds.setdefault(each.problem, []).append(each)
    for problem, (is_one, are_many, remedy, command) in _PARTITIONS.items():
        several = kinds.get(problem)
        if several:
            named = ", ".join(f"{each.topic}[{each.partition}]" for each in several[:_NAMED_MAX])
            more = "" if len(several) <= _NAMED_MAX else f" and {len(several) - _NAMED_MAX} more"
            what = is_one if len(several) == 1 else are_many
            count = counted(len(several), "partition")
            topic, partition = several[0].topic, several[0].partition
            command = command.format(topic=shell_word(topic), partition=partition)
            yield Worry(f"{count} {what}: {named}{more}.", remedy, command, topic)


_PARTITIONS = {
    "offline": (
        "has no leader",
        "have no leader",
        "Start a broker that holds them. If none comes back, a replica with losses may lead:",
        "streambus cluster elect-unclean {topic} {partition}",
    ),
    "under_min_in_sync": (
        "takes no writes with acks=all",
        "take no writes with acks=all",
        "Too few replicas are in sync: bring back the brokers that are away.",
        "streambus cluster members",
    ),
    "under_replicated": (
        "lacks a replica that is in sync",
        "lack a replica that is in sync",
        "They catch up by themselves once their brokers are back.",
        "streambus cluster copies",
    ),
    "reassigning": (
        "is being moved",
        "are being moved",
        "This takes its time and needs nobody.",
        "streambus cluster copies",
    ),
}
"""Problem → for one partition, for several, remedy, command."""
