"""Whether the cluster would stay available after a membership change (thesis, section 4.2.1).

A configuration is active once it is appended. If its voters cannot form a quorum, the leader can
neither commit nor undo it. So the leader first checks its members: a member is *ready* once it has
acknowledged a heartbeat sent after the check began, and has all entries committed before then.

A change of voters needs a ready quorum of the new configuration. Each promoted learner must be
ready, too. A leader that gives up its vote needs a successor: a ready voter that is connected to a
ready quorum.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.catch_up import retained_after
from streambus_raft._core.quorum import has_quorum
from streambus_raft._model.membership import change_membership

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_raft._core.state import Node
    from streambus_raft._model.membership import Change, Membership
    from streambus_raft._types import NodeId


def election_problem(
    membership: Membership,
    candidate: NodeId,
    voters: Iterable[NodeId],
    is_link_down: Callable[[int, int], bool],
) -> str | None:
    """Return the missing connections, if they leave a candidate no quorum among ``voters``."""
    reachable = {
        each: each == candidate
        or not (is_link_down(candidate, each) or is_link_down(each, candidate))
        for each in voters
    }
    if has_quorum(membership, reachable):
        return None
    missing = ", ".join(f"node {each}" for each, is_up in reachable.items() if not is_up)
    return f"cannot be elected: it has no connection with {missing} (check their peer addresses)"


class ReadinessCheck:
    """One check of a leader's members. Create it with ``RaftCore.check_readiness``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._term = node.term
        self._commit = node.commit
        self._round = node.reads.round + 1
        self._began_ticks = node.ticks

    def blockers(
        self, changes: Iterable[Change], is_link_down: Callable[[int, int], bool] | None = None
    ) -> dict[NodeId, str]:
        """Return the nodes for which ``changes`` must wait, each with the reason.

        Args:
            changes: The intended changes.
            is_link_down: Whether the first node is known not to reach the second.

        Raises:
            MembershipError: the changes are invalid, or the configuration is joint.
        """
        before = self._node.conf_history.current
        after = change_membership(before, changes)
        if after.voters == before.voters:
            return {}
        problems = {each: self._problem(each) for each in (*after.voters, *after.outgoing)}
        is_available = has_quorum(after, {each: not text for each, text in problems.items()})
        blockers = {
            each: text
            for each, text in problems.items()
            if text and (each in before.learners or not is_available)
        }
        if blockers or is_link_down is None or self._node.id in after.voters:
            return blockers
        final = after._replace(outgoing=())
        ready = [each for each in final.voters if not problems[each]]
        for each in ready:
            problem = election_problem(final, each, ready, is_link_down)
            if problem is None:
                return {}
            blockers[each] = problem
        return blockers

    def is_catching_up(self, member: NodeId) -> bool:
        """Whether a member is behind, but has made progress during this check."""
        node = self._node
        progress = node.progress.get(member)
        if progress is None or progress.match >= self._commit:
            return False
        has_advanced = progress.stalled_ticks < node.ticks - self._began_ticks
        return has_advanced or retained_after(node, progress) is not None

    def _problem(self, member: NodeId) -> str | None:
        node = self._node
        if member == node.id:
            return None
        progress = node.progress.get(member)
        if progress is None:
            return "is not a member yet"
        if progress.quarantine_reason is not None:
            return f"is quarantined ({progress.quarantine_reason})"
        recorded = node.conf_history.current.storage_of(member)
        if progress.foreign or (recorded and progress.storage_id not in (0, recorded)):
            return "has lost its storage (remove it, and add it again)"
        if node.term != self._term or node.reads.rounds_acked.get(member, 0) < self._round:
            return "does not respond"
        if progress.match < self._commit:
            return f"is {node.commit - progress.match} entries behind"
        return None
