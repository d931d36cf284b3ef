"""Leadership transfer: on request, or because the leader's disk is too slow."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.replication import send_appends
from streambus_raft._core.state import become_follower
from streambus_raft._model.messages import TimeoutNow
from streambus_raft._types import NO_NODE, NodeId
from streambus_raft.errors import TransferError

if TYPE_CHECKING:
    from streambus_raft._core.state import Node


def start_transfer(node: Node, target: NodeId) -> None:
    """Bring ``target`` up to date and tell it to campaign; proposals are refused meanwhile.

    A second call replaces the target. Passing the leader's own id cancels the transfer. Repeating
    the current target has no effect, and does not extend the timeout.

    Raises:
        TransferError: the target is not a voter, or is quarantined. An earlier transfer continues.
    """
    if target == node.id:
        node.transfer.target = NO_NODE
        return
    progress = node.progress.get(target)
    if progress is None or target not in node.conf_history.current.voters:
        raise TransferError(f"node {target} is not a voter")
    if progress.foreign or progress.quarantine_reason is not None:
        raise TransferError(f"node {target} is quarantined or has lost its storage")
    if node.transfer.target == target:
        return
    node.transfer.target = target
    node.transfer.ticks = 0
    node.transfer.notified = False
    send_appends(node, target, progress)
    finish_if_caught_up(node)


def finish_if_caught_up(node: Node) -> None:
    """Send ``TimeoutNow`` to the transfer's target once its log matches the leader's."""
    target = node.transfer.target
    if target == NO_NODE or node.transfer.notified:
        return
    progress = node.progress.get(target)
    if progress is None or target not in node.conf_history.current.voters:
        node.transfer.target = NO_NODE
    elif progress.match == node.log.last:
        node.transfer.notified = True
        _send_timeout_now(node, target)


def _send_timeout_now(node: Node, target: NodeId) -> None:
    # The receiver's campaign ignores leases, however late this message arrives. So no lease holds
    # in this term any more.
    node.lease_forfeited = True
    node.send(TimeoutNow(node.id, target, node.term))


def tick_transfer(node: Node) -> None:
    """Abort the transfer if the target does not take over within an election timeout."""
    if node.transfer.target == NO_NODE:
        return
    node.transfer.ticks += 1
    if node.transfer.ticks >= node.config.election_ticks:
        node.transfer.target = NO_NODE
    elif node.transfer.ticks % node.config.heartbeat_ticks == 0:
        node.transfer.notified = False  # the message may have been lost
        finish_if_caught_up(node)


def step_down(node: Node) -> None:
    """Step down at once, and tell the voter with the most complete log to campaign."""
    current = node.conf_history.current
    candidates = [
        (each.match, member)
        for member, each in node.progress.items()
        if member in current.voters
        and each.active
        and not each.foreign
        and each.quarantine_reason is None
    ]
    if candidates:
        _send_timeout_now(node, max(candidates)[1])
    become_follower(node, node.term, NO_NODE)


def should_step_down(node: Node) -> bool:
    """Whether this leader's own disk is too slow, and another voter's is not.

    Another voter counts as faster if it has synced entries that this node has not. If every node's
    disk hangs, as can happen on a shared machine, the leader stays: an election would only add
    writes.
    """
    voters, stable = node.conf_history.current.voters, node.log.stable
    return node.is_stalled() and any(
        each.match > stable for member, each in node.progress.items() if member in voters
    )
