"""Which brokers should vote on metadata, and the controller's next step towards that. Pure.

Rules:

- A broker that should vote becomes a voter once it has nearly caught up with the metadata log.
  Until then it is a learner, which does not count towards a majority.
- A voter that came back with another disk has forgotten its votes. If the others are a majority
  without it, it becomes a learner. It becomes a voter again when it has caught up.
- A learner that came back with another disk is removed from the group and added again. Otherwise a
  broker that was removed, and rejoined before the group had dropped it, would never count as
  reachable.
- Every registered broker that is missing from the Raft group is added to it. A broker that rejoined
  during its removal may have been dropped from the group after it registered.
- A cluster with fewer than three voters promotes learners as soon as there are enough of them to
  make three voters on different hosts. Brokers that an operator has demoted are not promoted.
- Voters follow the rule of `FailureDomains`. While all voters work, a voter swaps roles with a
  learner if that spreads them better. The number of voters and the controller stay the same.
- Every step leaves a reachable majority of voters.
- When a broker is replaced, a single membership change transfers its voter role to the replacement.
  Then the old broker is removed. If the old broker was awaiting promotion to voter, the replacement
  is promoted instead. Another learner gets the role if that spreads the voters better.
- Brokers that are replaced on one host are removed only when all of them are empty. A removed
  broker exits, which may stop the host's service.
- A controller that is being replaced transfers leadership first. If no other voter can become the
  leader, the replacement is first added as an extra voter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.controller import commands as c
from streambus_broker.controller.broker_replacement import hosted_partitions
from streambus_broker.controller.brokers import NO_BROKER
from streambus_broker.controller.election import NO_LEADER
from streambus_protocol import NamedTuple
from streambus_raft import Change, ChangeKind, NodeId

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_raft import Membership, MemberStatus, Status

VOTERS_MIN = 3
"""The smallest number of voters that keeps a majority when one voter fails."""
LAG_ENTRIES_MAX = 100
"""The most metadata entries that a learner may lag behind when it is promoted."""


class QuorumStep(NamedTuple):
    """The next change to the quorum's voters; at most one of the three fields is set."""

    changes: tuple[Change, ...] = ()
    command: c.SetVote | c.ReplaceBroker | c.RemoveBroker | None = None
    hand_over_to: int | None = None


NO_STEP = QuorumStep()


def is_reachable(status: Status, node_id: int) -> bool:
    """Whether a member is reachable and counts towards a majority."""
    known = status.members.get(NodeId(node_id))
    if known is None:
        return node_id == status.node_id
    return known.active and not known.foreign and known.refusal is None


def lag(status: Status, node_id: int) -> int:
    """The number of metadata entries by which a member lags; -1 if unknown."""
    if node_id == status.node_id:
        return 0
    known = status.members.get(NodeId(node_id))
    return -1 if known is None or not known.active else max(0, status.commit - known.match)


def quorum_risk(status: Status, changes: Iterable[Change]) -> str | None:
    """Why the changes would leave the group without a reachable majority, or None."""
    voters = set(status.membership.voters)
    for kind, node_id in changes:
        voters.discard(node_id)
        if kind == ChangeKind.VOTER:
            voters.add(node_id)
    need = len(voters) // 2 + 1
    have = sum(is_reachable(status, each) for each in voters)
    if have >= need:
        return None
    return f"only {have} of the resulting {len(voters)} voters are reachable; {need} are required"


def describe_pending_change(
    state: ClusterState, status: Status, broker: BrokerRecord
) -> str | None:
    """Describe any pending change of a broker's role, and what it waits for."""
    node_id = NodeId(broker.broker_id)
    if broker.replaced_by != NO_BROKER:
        leaders = [record.leader for _, _, record in hosted_partitions(state, node_id)]
        left = f"{len(leaders)} partitions left" if leaders else "to be removed"
        if offline := leaders.count(NO_LEADER):  # offline partitions cannot be copied
            left += f", {offline} of them offline (see `streambus cluster check`)"
        return f"replaced by {broker.replaced_by}: {left}"
    known = status.members.get(node_id)
    if known is not None and known.foreign:
        return "its disk was replaced; it will be promoted to voter again"
    if broker.vote and node_id not in status.membership.voters:
        behind = lag(status, node_id)
        return "to be a voter: " + (
            "it cannot be reached" if behind < 0 else f"metadata entries behind: {behind}"
        )
    return None


def next_step(state: ClusterState, status: Status) -> QuorumStep:
    """Decide the controller's next change to the membership of the metadata quorum."""
    if status.membership_pending:
        return NO_STEP
    for broker in state.brokers.values():
        step = (
            _replace(state, status, broker)
            if broker.replaced_by != NO_BROKER
            else _role_step(status, broker)
        )
        if step != NO_STEP:
            return step
    brokers = state.brokers.values()
    if any(each.replaced_by != NO_BROKER for each in brokers):
        return NO_STEP  # a replacement moves the votes itself
    ready = _ready_learners(state, status)
    if not ready:
        return NO_STEP
    voting = {*status.membership.voters, *(each.broker_id for each in brokers if each.vote)}
    if len(voting) < VOTERS_MIN:
        return _fill_voters(state, voting, ready)
    is_settled = voting == set(status.membership.voters) and voting <= state.eligible_brokers
    if is_settled and state.cluster.level >= Feature.FAILURE_DOMAINS.level:
        return _spread_voters(state, status, ready)
    return NO_STEP


def _ready_learners(state: ClusterState, status: Status) -> set[int]:
    """The learners that the controller may promote by itself."""
    return {
        each.broker_id
        for each in state.brokers.values()
        if each.vote is None
        and each.can_lead
        and each.replaced_by == NO_BROKER
        and each.broker_id in status.membership.learners
        and _is_caught_up(status, NodeId(each.broker_id))
    }


def _fill_voters(state: ClusterState, voting: set[int], ready: set[int]) -> QuorumStep:
    """Request a learner's promotion if there are enough hosts for three voters."""
    domains = state.failure_domains()
    if len(voting) + domains.host_count(domains.on_other_hosts(voting, ready)) < VOTERS_MIN:
        return NO_STEP
    return QuorumStep(command=c.SetVote(min(domains.farthest(voting, ready)), wanted=True))


def _spread_voters(state: ClusterState, status: Status, ready: set[int]) -> QuorumStep:
    """Swap a voter with a learner on a host or in a rack that has fewer voters."""
    voters = status.membership.voters
    # The controller never has to move: the voter with which it shares a domain can.
    movable = sorted(
        set(voters) - {status.node_id}, key=lambda each: (bool(state.brokers[each].vote), -each)
    )
    swap = state.failure_domains().find_swap(voters, movable, ready)
    if swap is None or not all(_is_caught_up(status, each) for each in voters):
        return NO_STEP
    old, new = NodeId(swap[0]), NodeId(min(swap[1]))
    if state.brokers[old].vote:  # it would be promoted again
        return QuorumStep(command=c.SetVote(old, wanted=None))
    return _step_if_safe(status, Change(ChangeKind.LEARNER, old), Change(ChangeKind.VOTER, new))


def _vote_successor(state: ClusterState, status: Status, old: BrokerRecord) -> int:
    """The broker that takes over the voter role of a broker that is being replaced.

    If every candidate's host has a voter, the result is a voter, so that the quorum shrinks.
    """
    rest, domains = set(status.membership.voters) - {old.broker_id}, state.failure_domains()
    if old.replaced_by in rest:
        return old.replaced_by
    candidates = {old.replaced_by}
    if old.broker_id in status.membership.voters:
        candidates |= _ready_learners(state, status)
    best = domains.farthest(rest, domains.on_other_hosts(rest, candidates)) or rest
    return old.replaced_by if old.replaced_by in best else min(best)


def _role_step(status: Status, broker: BrokerRecord) -> QuorumStep:
    """Return the next step that makes a broker a voter or a learner, as requested."""
    node_id, membership = NodeId(broker.broker_id), status.membership
    known = status.members.get(node_id)
    if node_id not in membership.members():
        return _step_if_safe(status, Change(ChangeKind.LEARNER, node_id))
    if known is not None and known.foreign and node_id in membership.voters:
        if broker.vote is None:
            return QuorumStep(command=c.SetVote(node_id, wanted=True))
        return _step_if_safe(status, Change(ChangeKind.LEARNER, node_id))
    if known is not None and known.foreign and node_id in membership.learners:
        return _step_if_safe(status, Change(ChangeKind.REMOVE, node_id))  # re-added later
    if broker.vote and node_id in membership.learners and _is_caught_up(status, node_id):
        return _step_if_safe(status, Change(ChangeKind.VOTER, node_id))
    if broker.vote is False and node_id in membership.voters:
        if node_id == status.node_id:
            return _transfer_leadership(status, node_id)
        return _step_if_safe(status, Change(ChangeKind.LEARNER, node_id))
    return NO_STEP


def _replace(state: ClusterState, status: Status, old: BrokerRecord) -> QuorumStep:
    """Return the next quorum change needed to replace the broker ``old``."""
    left = list(hosted_partitions(state, old.broker_id))
    if left:
        placed = any(old.broker_id not in record.removing for _, _, record in left)
        new_broker = state.brokers.get(old.replaced_by)
        if (
            placed and new_broker is not None and new_broker.can_lead
        ):  # the old broker gained replicas
            return QuorumStep(command=c.ReplaceBroker(old.broker_id, old.replaced_by))
        return NO_STEP
    node_id, successor = NodeId(old.broker_id), NodeId(_vote_successor(state, status, old))
    replacement = state.brokers.get(successor)
    if node_id in status.membership.voters:
        if old.vote and successor != old.replaced_by:  # the replacement would be promoted too
            return QuorumStep(command=c.SetVote(node_id, wanted=None))
        changes = [Change(ChangeKind.LEARNER, node_id)]
        if successor not in status.membership.voters:
            if not _is_caught_up(status, successor):
                return NO_STEP
            if (
                replacement is not None and replacement.vote is False
            ):  # an earlier demotion would undo the change
                return QuorumStep(command=c.SetVote(successor, wanted=True))
            changes.append(Change(ChangeKind.VOTER, successor))
        if node_id == status.node_id:
            transfer = _transfer_leadership(status, node_id)
            # The only reachable voter needs a second voter first.
            return transfer if transfer != NO_STEP else _step_if_safe(status, *changes[1:])
        return _step_if_safe(status, *changes)
    if node_id == status.node_id:
        return NO_STEP  # the controller steps down once its demotion is committed
    if (
        old.vote and replacement is not None and not replacement.vote
    ):  # the old broker was awaiting promotion, for example after a disk replacement
        return QuorumStep(command=c.SetVote(successor, wanted=True))
    if _is_host_draining(state, status, old):
        return NO_STEP
    return QuorumStep(command=c.RemoveBroker(node_id))


def _is_host_draining(state: ClusterState, status: Status, broker: BrokerRecord) -> bool:
    """Whether a broker that is being replaced on the same host still has replicas or a vote."""
    return any(
        each in status.membership.voters or any(hosted_partitions(state, each))
        for each in state.failure_domains().hosts[broker.broker_id]
        if state.brokers[each].replaced_by != NO_BROKER
    )


def stale_members(state: ClusterState, membership: Membership) -> list[NodeId]:
    """Brokers that were removed from the cluster, but are still members of the Raft group."""
    return [
        each for each in membership.members() if each in state.removed and each not in state.brokers
    ]


def departed_brokers(state: ClusterState, membership: Membership) -> list[int]:
    """Brokers that were removed from the cluster, and have left the Raft group."""
    known = {*state.brokers, *membership.members()}
    return [each for each in state.removed if each not in known]


def _is_caught_up(status: Status, node_id: NodeId) -> bool:
    return is_reachable(status, node_id) and 0 <= lag(status, node_id) <= LAG_ENTRIES_MAX


def _step_if_safe(status: Status, *changes: Change) -> QuorumStep:
    return NO_STEP if quorum_risk(status, changes) else QuorumStep(changes=changes)


def _transfer_leadership(status: Status, departing: NodeId) -> QuorumStep:
    """Transfer leadership to the voter with the most up-to-date log."""
    found: list[tuple[int, NodeId]] = []
    for each in status.membership.voters:
        known: MemberStatus | None = status.members.get(each)
        if each != departing and known is not None and is_reachable(status, each):
            found.append((known.match, each))
    return QuorumStep(hand_over_to=max(found)[1]) if found else NO_STEP
