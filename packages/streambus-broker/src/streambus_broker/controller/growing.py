"""Gives the coordination log its replicas when a cluster has grown. Pure.

A broker that began alone created that topic with one replica. Its operator has not asked for the
topic, and would not think of it. Without more replicas, all groups and transactions would stop with
the first broker.

Rules:

- The topic grows once three voters live: a smaller cluster stops with any of its voters anyway.
- It gets the replication factor of new topics, and no more replicas than voters live.
- A topic whose partitions are moving is left alone. So is one with enough replicas of any
  partition: an operator has placed the others.
- An operator's order to go below that number is refused: the controller would undo it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetReplicationFactor
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.state import ClusterState

_VOTERS_MIN = 3


def more_replicas(
    state: ClusterState, voters: Iterable[int], default_factor: int
) -> SetReplicationFactor | None:
    """The command that gives the coordination log more replicas; None if it needs none.

    Args:
        state: The metadata.
        voters: The brokers that vote on it.
        default_factor: The replication factor of new topics.
    """
    topic = state.topics.get(COORDINATION_TOPIC)
    factor = _factor_min(state, voters, default_factor)
    if topic is None or any(
        len(each.replicas) >= factor or each.adding or each.removing for each in topic.partitions
    ):
        return None
    return SetReplicationFactor(COORDINATION_TOPIC, factor)


def check_factor(
    state: ClusterState, voters: Iterable[int], default_factor: int, wanted: int
) -> None:
    """Refuse a replication factor of the coordination log that `more_replicas` would raise again.

    Raises:
        RefusedError: ``wanted`` is such a factor.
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
    living = sum(each in state.able for each in voters)
    return min(default_factor, living) if living >= _VOTERS_MIN else 1
