"""The DESCRIBE_CLUSTER response: members, their roles, and partitions that need attention."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.listeners import DEFAULT
from streambus_broker.controller import votes
from streambus_broker.controller.describe import member_state, partition_problems
from streambus_protocol import ClusterMember, DescribeClusterResponse, ErrorCode
from streambus_raft.errors import StoppedError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

UNHEALTHY_PARTITIONS_MAX = 1_000  # partitions per response; the total is reported separately


def describe_cluster(node: Node, quorum: MetadataQuorum, listener: str) -> DescribeClusterResponse:
    """The response to DESCRIBE_CLUSTER; during start-up it has only the quorum's name.

    A member that lacks the caller's listener is shown with the address of its default listener.
    """
    state = node.state
    try:
        status = quorum.server.metrics().status
    except StoppedError:
        error, detail = ErrorCode.NO_QUORUM, "this broker is starting"
        return DescribeClusterResponse(error, detail, "", quorum.name, -1, 0, 0, (), 0, ())
    leaders: dict[int, int] = {}
    replicas: dict[int, int] = {}
    partitions = 0
    for topic in state.topics.values():
        for record in topic.partitions:
            partitions += 1
            leaders[record.leader] = leaders.get(record.leader, 0) + 1
            for each in record.replicas:
                replicas[each] = replicas.get(each, 0) + 1
    membership = status.membership
    members = []
    for broker in sorted(state.brokers.values(), key=lambda each: each.broker_id):
        number = broker.broker_id
        voter = number in membership.voters
        role = "voter" if voter else "learner" if number in membership.members() else "none"
        address = node.address_of(number, listener) or node.address_of(number, DEFAULT)
        assert address is not None
        members.append(
            ClusterMember(
                number,
                *address,
                broker.rack,
                broker.epoch,
                member_state(broker),
                role,
                leaders.get(number, 0),
                replicas.get(number, 0),
                votes.lag(status, number) if quorum.is_controller else -1,
                votes.describe_pending_change(state, status, broker)
                if quorum.is_controller
                else None,
                broker.replaced_by,
                broker.level_min,
                broker.level_max,
                broker.host_id,
            )
        )
    unhealthy = []
    for found in partition_problems(state):
        unhealthy.append(found)
        if len(unhealthy) == UNHEALTHY_PARTITIONS_MAX:
            break
    controller = quorum.controller
    return DescribeClusterResponse(
        0,
        None,
        state.cluster.cluster_id,
        quorum.name,
        -1 if controller is None else controller,
        quorum.term,
        state.index,
        tuple(members),
        partitions,
        tuple(unhealthy),
        state.cluster.level,
    )
