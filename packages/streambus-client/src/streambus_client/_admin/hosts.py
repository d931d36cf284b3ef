"""Operations on all brokers that share a host id."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, get_args

from streambus_client._admin.cluster import alter_member, describe_cluster
from streambus_client._admin.reassignments import replace_broker, request_replacement
from streambus_client._arguments import validate_bool, validate_str
from streambus_client.errors import BrokerError, InvalidArgumentError, error_for
from streambus_protocol import ErrorCode, ReplaceBrokerRequest

if TYPE_CHECKING:
    from streambus_client._admin.cluster import ClusterDescription, ClusterMember
    from streambus_client._admin.reassignments import ReplicaMove
    from streambus_client._network.operations import Operation, Session

HostAction = Literal["maintenance_on", "maintenance_off", "restart"]
_STOPPED = ("leaving", "fenced")


def members_on(cluster: ClusterDescription, host_id: str) -> list[ClusterMember]:
    """The brokers of a host, the controller last.

    Raises:
        BrokerError: No broker has this host id.
    """
    validate_str("host_id", host_id)
    members = [each for each in cluster.members if each.host_id == host_id]
    if not members:
        known = ", ".join(sorted({each.host_id for each in cluster.members if each.host_id}))
        detail = f"the hosts are {known}" if known else "no broker has registered a host id"
        raise error_for(ErrorCode.UNKNOWN_BROKER, f"host {host_id!r}", detail)
    return sorted(members, key=lambda each: each.node_id == cluster.controller)


def alter_host(
    session: Session, host_id: str, action: HostAction, deadline: float
) -> Operation[tuple[int, ...]]:
    """Apply an action to every broker of a host; return their node ids."""
    if action not in get_args(HostAction):
        raise InvalidArgumentError(
            "action", f"is {action!r}; use {', '.join(get_args(HostAction))}"
        )
    members = members_on((yield from describe_cluster(session, deadline)), host_id)
    for each in members:
        try:
            yield from alter_member(session, each.node_id, action, deadline)
        except BrokerError:
            # With a new release, the restart of one broker restarts the host's whole service.
            if action != "restart" or not (yield from _has_stopped(session, each, deadline)):
                raise
    return tuple(sorted(each.node_id for each in members))


def _has_stopped(session: Session, before: ClusterMember, deadline: float) -> Operation[bool]:
    """Whether a broker's registration has ended since it was described."""
    cluster = yield from describe_cluster(session, deadline)
    running = {(each.node_id, each.epoch) for each in cluster.members if each.state not in _STOPPED}
    return before.state not in _STOPPED and (before.node_id, before.epoch) not in running


def remove_host(
    session: Session, host_id: str, to: str | None, dry_run: bool, deadline: float
) -> Operation[tuple[ReplicaMove, ...]]:
    """Begin or plan the removal of a host."""
    action = "plan_host" if validate_bool("dry_run", dry_run) else "begin_host"
    if to is not None:
        validate_str("to", to)
    cluster = yield from describe_cluster(session, deadline)
    old_id = members_on(cluster, host_id)[0].node_id
    new_id = -1 if to is None else members_on(cluster, to)[0].node_id
    request, subject = ReplaceBrokerRequest(action, old_id, new_id), f"removing host {host_id!r}"
    return (yield from request_replacement(session, request, subject, deadline))


def cancel_host_removal(
    session: Session, host_id: str, deadline: float
) -> Operation[tuple[ReplicaMove, ...]]:
    """Cancel the replacement of every broker of a host."""
    members = members_on((yield from describe_cluster(session, deadline)), host_id)
    leaving = [each for each in members if each.replaced_by >= 0]
    if not leaving:
        raise error_for(ErrorCode.NO_REASSIGNMENT, f"host {host_id!r}", "it is not being removed")
    moves: tuple[ReplicaMove, ...] = ()
    # Empty brokers first: the controller removes them once no other one is being emptied.
    for each in sorted(leaving, key=lambda each: each.replicas):
        moves += yield from replace_broker(session, "cancel", each.node_id, -1, deadline)
    return moves
