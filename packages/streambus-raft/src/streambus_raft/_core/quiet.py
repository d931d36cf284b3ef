"""How long a node has nothing to do but to count ticks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.election import is_time_out
from streambus_raft._types import NO_NODE, Role

if TYPE_CHECKING:
    from streambus_raft._core.state import Node

QUIET_TICKS_MAX = 100


def quiet_ticks(node: Node) -> int:
    """Return how many of the next ticks certainly do nothing but count.

    It is ``QUIET_TICKS_MAX`` for a node that waits for nothing: an only member that leads.
    """
    config = node.config
    quiet = QUIET_TICKS_MAX
    if node.quarantine is not None:
        return quiet
    if node.role != Role.LEADER:
        if node.reads.forwarded or is_time_out(node):
            return 0
        quiet = node.timeout_ticks - node.elapsed_ticks - 1
    elif node.writes.under_way or node.transfer.target != NO_NODE:
        return 0
    elif node.progress or node.track.current.storage_of(node.id) is None:
        quiet = min(
            config.heartbeat_ticks - node.heartbeat_elapsed_ticks - 1,
            config.election_ticks - node.elapsed_ticks - 1,
        )
    if node.writes.hard_state.commit < min(node.commit, node.log.stable):
        quiet = min(quiet, config.election_ticks - node.ticks % config.election_ticks - 1)
    return max(0, quiet)
