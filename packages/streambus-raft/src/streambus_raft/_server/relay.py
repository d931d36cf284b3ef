"""Routes proposals to the leader: appends them locally, or forwards them.

The leader responds to a forwarded group (batch of proposals) only to reject it. After a leader
change, this node resends groups of session requests to the new leader, since sessions deduplicate
them. Other groups wait until they are applied or time out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from streambus_raft._model.envelope import decode_envelope
from streambus_raft._model.forwarding import BUSY, NOT_LEADER, TOO_LARGE, Forward, ForwardRefused
from streambus_raft._server.proposals import fail
from streambus_raft._types import NO_NODE, NodeId, Role
from streambus_raft.errors import (
    BusyError,
    LeaderBusyError,
    NotLeaderError,
    ProposalTooLargeError,
    ProposalUnknownError,
    RaftError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_raft._core.core import RaftCore
    from streambus_raft._core.ready import Standing
    from streambus_raft._server.proposals import Group, Proposals
    from streambus_raft._transport.interface import Transport

SEEN_MAX: Final = 4096
"""How many forwarded proposal batches a leader remembers per node, to detect duplicates."""
_REASONS: Final = {NotLeaderError: NOT_LEADER, BusyError: BUSY, ProposalTooLargeError: TOO_LARGE}


class Relay:
    """Appends a node's proposal batches (groups) locally, or forwards them to the leader.

    Args:
        core: Appends the groups while this node leads.
        transport: Forwards the groups while another node leads.
        proposals: The groups and their waiters.
        forward: Whether groups are forwarded.
        patience_ticks: How long a group may wait for a leader and its response.
        bytes_max: Maximum bytes of proposals waiting for a leader. Further proposals fail with
            ``BusyError``.
    """

    def __init__(
        self,
        core: RaftCore,
        transport: Transport,
        proposals: Proposals,
        *,
        forward: bool,
        patience_ticks: int,
        bytes_max: int,
    ) -> None:
        self._core = core
        self._transport = transport
        self._proposals = proposals
        self._forward = forward
        self._timeout_ticks = patience_ticks
        self._bytes_max = bytes_max
        self._node_id = NodeId(core.status().node_id)
        self._tick = 0
        self._waiting_bytes = 0
        """Bytes of proposals that await a leader or its response; recomputed at each tick."""
        self._held: list[Group] = []
        """Proposal batches that are held until a leader is known."""
        self._seen: dict[int, dict[int, None]] = {}
        """Per sender, the ids of the forwarded batches that this leader appended in this term."""

    @property
    def is_holding(self) -> bool:
        """Whether any proposals are waiting for a retry."""
        return bool(self._held)

    # --- local proposals ---

    def propose(self) -> None:
        """Propose new batches of commands, and batches whose retry delay has expired."""
        groups = self._proposals.take_groups()
        if self._held:
            held, self._held = self._held, []
            for group in held:
                (groups if group.pause_until_tick <= self._tick else self._held).append(group)
        for group in groups:
            try:
                proposal = self._core.propose(group.data)
            except NotLeaderError as exc:
                self._send_on(group, exc)
            except RaftError as exc:
                _give_up(group, error_factory(exc))
            else:
                self._proposals.appended(group, proposal.index, proposal.term)

    def _send_on(self, group: Group, error: NotLeaderError) -> None:
        if not self._forward:
            _give_up(group, error_factory(error))
            return
        if not group.deadline_tick:
            size = len(group.data)
            if self._waiting_bytes and self._waiting_bytes + size > self._bytes_max:
                busy = BusyError(self._waiting_bytes, self._bytes_max, "bytes for the leader")
                _give_up(group, error_factory(busy))
                return
            self._waiting_bytes += size
            group.deadline_tick = self._tick + self._timeout_ticks
        leader = error.leader
        if not leader or leader == self._node_id:
            self._hold(group)
            return
        group.unanswered += 1
        self._proposals.forwarded[group.ticket] = group
        to = NodeId(leader)
        self._transport.send(to, [Forward(self._node_id, to, group.data)])

    def _hold(self, group: Group) -> None:
        """Keep a batch of proposals for a retry at the next tick."""
        group.pause_until_tick = self._tick + 1
        self._held.append(group)

    def pass_time(self, tick: int) -> None:
        """Record the tick, and fail the proposals that have timed out."""
        self._tick = tick
        if not (self._held or self._proposals.forwarded):  # nearly always
            self._waiting_bytes = 0
            return
        for group in self._proposals.overdue(tick):
            fail(group.waiters, lambda: ProposalUnknownError("the leader did not respond in time"))
        held, self._held = self._held, []
        for group in held:
            if group.deadline_tick > tick:
                self._held.append(group)
            else:
                _give_up(group, lambda: NotLeaderError(None, "no leader was found in time"))
        waiting = [*self._held, *self._proposals.forwarded.values()]
        self._waiting_bytes = sum(len(group.data) for group in waiting)

    def take_refusal(self, message: ForwardRefused) -> None:
        """Handle the rejection of forwarded proposals, which were certainly not appended."""
        group = self._proposals.forwarded.pop(message.ticket, None)
        if group is None:
            return
        group.unanswered -= 1
        if message.reason == BUSY:
            _give_up(group, LeaderBusyError)
        elif message.reason == TOO_LARGE:
            size = len(group.data)
            _give_up(group, lambda: ProposalTooLargeError(size, 0))
        else:
            self._hold(group)

    def follow(self, standing: Standing) -> bool:
        """Handle a change of role, term or leader; return whether proposals await a retry."""
        if standing.role != Role.LEADER:
            self._seen.clear()
        if standing.leader == NO_NODE:
            return False
        self._held += self._proposals.take_repeatable()
        return bool(self._held)

    def release(self, make_error: Callable[[], Exception]) -> None:
        """Fail the proposals that are waiting for a leader."""
        held, self._held = self._held, []
        for group in held:
            _give_up(group, make_error)

    # --- proposals forwarded by other nodes ---

    def take_forward(self, message: Forward) -> None:
        """Append another node's proposals, or refuse them.

        Raises:
            EnvelopeError: the forwarded proposals cannot be decoded.
        """
        ticket = decode_envelope(message.data).ticket
        seen = self._seen.setdefault(message.sender, {})
        if ticket in seen:
            return
        try:
            self._core.propose(message.data)
        except RaftError as exc:
            reason = _REASONS.get(type(exc), NOT_LEADER)
            leader = getattr(exc, "leader", None) or NO_NODE
            reply = ForwardRefused(self._node_id, message.sender, ticket, reason, leader)
            self._transport.send(message.sender, [reply])
            return
        seen[ticket] = None
        if len(seen) > SEEN_MAX:
            del seen[next(iter(seen))]


def _give_up(group: Group, make_error: Callable[[], Exception]) -> None:
    """Fail a batch of proposals; the outcome is unknown if a leader may have appended it."""
    if group.unanswered:
        fail(
            group.waiters,
            lambda: ProposalUnknownError("a leader got the proposal but did not respond"),
        )
    else:
        fail(group.waiters, make_error)


def error_factory(error: Exception) -> Callable[[], Exception]:
    """Return a function that makes equal errors: each waiter must raise a new object."""

    def duplicate() -> Exception:
        copy = type(error).__new__(type(error))
        copy.args = error.args
        copy.__dict__.update(error.__dict__)
        return copy

    return duplicate
