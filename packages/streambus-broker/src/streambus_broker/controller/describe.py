"""A summary of the cluster: its members, and the partitions that need attention. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import PartitionTrouble, replication_problem

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import ClusterState

ACTIVE_STATES = ("alive", "maintenance", "read_only")
"""The states of brokers that are registered and not shutting down."""


def member_state(broker: BrokerRecord) -> str:
    """A broker's state in one word."""
    if broker.fenced:
        return "fenced"
    if broker.leaving:
        return "leaving"
    if broker.read_only:
        return "read_only"
    return "maintenance" if broker.maintenance else "alive"


def problem_of(record: PartitionRecord, alive: set[int], min_in_sync: int) -> str | None:
    """A partition's most severe problem, or None."""
    return replication_problem(
        record.leader,
        sum(each in alive for each in record.proven),
        min_in_sync,
        len(record.replicas) - len(record.adding),
        is_moving=bool(record.adding or record.removing),
    )


def placement_key(record: PartitionRecord, settings: Mapping[str, object]) -> object:
    """A key for grouping partitions: those with equal keys have the same health status."""
    return (
        record.leader, record.replicas, record.in_sync, record.unproven, record.adding,
        record.removing, settings.get("min_insync_replicas"),
    )  # fmt: skip


def partition_problems(state: ClusterState) -> Iterator[PartitionTrouble]:
    """List every partition that needs an operator's attention.

    Partitions that are only being reassigned come last, because a response may truncate the list.
    """
    alive, moves = state.live_brokers, []
    healthy: set[object] = set()  # most partitions share their placement with many others
    for topic in state.topics.values():
        settings = state.replication_settings(topic)
        for number, record in enumerate(topic.partitions):
            key = placement_key(record, settings)
            if key in healthy:
                continue
            problem = problem_of(record, alive, state.min_in_sync(topic, number))
            if problem is None:
                healthy.add(key)
            else:
                in_sync = tuple(each for each in record.proven if each in alive)
                found = PartitionTrouble(
                    topic.name, number, problem, record.leader, record.replicas, in_sync,
                    record.adding, record.removing,
                )  # fmt: skip
                if problem == "reassigning":
                    moves.append(found)
                else:
                    yield found
    yield from moves
