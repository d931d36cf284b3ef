"""The replica changes that the controller makes by itself when a cluster grows. Pure.

In a smaller cluster, the default replication factor is capped by the number of hosts. Without an
increase, the coordination log and topics created with that capped default would still depend on the
first broker after others have joined.

Rules:

- These topics gain replicas once three voters are alive: a smaller cluster cannot survive the loss
  of a voter anyway.
- They get the replication factor of new topics, but at most one replica per live voter.
- A topic is skipped while it is being reassigned, or if any partition has enough replicas.
- A topic is excluded once its replication factor or its assignment has been set explicitly.
- The coordination log is never excluded, so a request to set its replication factor below the
  automatic value is rejected.
- The coordination log is spread over hosts and racks as they appear or change. A partition moves
  only while all its replicas are in sync, and keeps its leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.controller.commands import Reassign, SetReplicationFactor
from streambus_broker.controller.placement import Placer
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.state import ClusterState

_VOTERS_MIN = 3


def will_grow(state: ClusterState) -> bool:
    """Whether a topic created now with the default replication factor gains replicas later."""
    is_supported = state.cluster.level >= Feature.REPLICATION_GROWTH.level
    return is_supported and state.host_count(state.brokers) < _VOTERS_MIN


def plan_factor_increases(
    state: ClusterState, voters: Iterable[int], default_factor: int
) -> list[SetReplicationFactor]:
    """Return the commands that raise replication factors after the cluster has grown.

    Args:
        state: The metadata.
        voters: The voters of the metadata quorum.
        default_factor: The replication factor of new topics.
    """
    factor = _factor_min(state, voters, default_factor)
    return [
        SetReplicationFactor(topic.name, factor)
        for topic in state.topics.values()
        if (topic.grows or topic.name == COORDINATION_TOPIC)
        and not any(
            len(each.replicas) >= factor or each.adding or each.removing
            for each in topic.partitions
        )
    ]


def plan_spreading(state: ClusterState) -> Reassign | None:
    """Return the command that makes the coordination log follow the placement rule, if needed."""
    topic = state.topics.get(COORDINATION_TOPIC)
    if topic is None or state.cluster.level < Feature.FAILURE_DOMAINS.level:
        return None
    domains = state.failure_domains()
    live = {each for each in state.eligible_brokers if state.brokers[each].accepts_replicas}
    if topic.overrides.get("importing") or all(len(e) == 1 for e in domains.racks.values()):
        return None
    due = {
        number: each
        for number, each in enumerate(topic.partitions)
        if not (each.adding or each.removing)
        and live.intersection(each.proven) == set(each.replicas)
        and domains.find_swap(each.replicas, each.replicas, live)
    }
    if not due:
        return None
    placer = Placer(domains, live, live, (each.replicas for each in topic.partitions))
    return Reassign(
        tuple((topic.name, n, placer.spread(each.replicas, each.leader)) for n, each in due.items())
    )


def check_factor(
    state: ClusterState, voters: Iterable[int], default_factor: int, wanted: int
) -> None:
    """Reject a replication factor for the coordination log that is too low.

    Raises:
        RefusedError: The controller would automatically raise ``wanted`` again
            (`plan_factor_increases`).
    """
    factor = _factor_min(state, voters, default_factor)
    if 1 <= wanted < factor:
        raise RefusedError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            f"the controller keeps {factor} replicas of {COORDINATION_TOPIC}, by the default for"
            " new topics; lower that first"
            f" (`streambus cluster settings -c default_replication_factor={wanted}`)",
        )


def _factor_min(state: ClusterState, voters: Iterable[int], default_factor: int) -> int:
    alive = state.host_count(state.eligible_brokers.intersection(voters))
    return min(default_factor, alive) if alive >= _VOTERS_MIN else 1
