"""Gives the coordination log its replicas when a cluster has grown. Pure.

A broker that began alone created that topic with one replica. Its operator has not asked for the
topic, and would not think of it. Without more replicas, all groups and transactions would stop with
the first broker.

Rules:

- The topic grows once three voters live: a smaller cluster stops with any of its voters anyway.
- It gets the replication factor of new topics, and no more replicas than voters live.
- A topic whose partitions are moving is left alone. So is one with enough replicas of any
  partition: an operator has placed the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetReplicationFactor
from streambus_protocol import COORDINATION_TOPIC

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
    living = sum(each in state.able for each in voters)
    if topic is None or living < _VOTERS_MIN:
        return None
    factor = min(default_factor, living)
    if any(
        len(each.replicas) >= factor or each.adding or each.removing for each in topic.partitions
    ):
        return None
    return SetReplicationFactor(COORDINATION_TOPIC, factor)
