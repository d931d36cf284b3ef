"""Checks the rules of Raft from outside, in a simulated cluster.

After every event it checks the rules that the event can break. So a violation is reported at the
event that caused it. The rules are those of figure 3 of the paper, and their consequences:

- *Election safety*: at most one leader in a term.
- *One vote*: a storage gives at most one vote in a term.
- *Log matching*: entries with the same index and term are equal, and so are their predecessors.
- *Leader completeness*: a new leader holds everything committed in earlier terms.
- *Commit on a quorum*: a leader commits an entry of its own term, which is durable on a quorum.
- *State-machine safety*: no two nodes apply different entries at an index. Each node applies
  every entry once, in order.
- *Same answers*: every node's state machine gives the same result for an entry.
- *Monotonicity*: a node's term never decreases, even across a restart. Its commit index never
  decreases while the node runs.
- *Fresh reads*: a read's index is not below any index acknowledged before the read.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Protocol

from streambus_raft._core.quorum import vote_result
from streambus_raft._model.messages import VoteReply
from streambus_raft._types import Role
from streambus_raft.testing._errors import BreachError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_raft._core.core import RaftCore
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.membership import Membership
    from streambus_raft._model.messages import Message
    from streambus_raft._types import Index, NodeId, Term
    from streambus_raft.testing._subject import HostedMachine


class ObservedNode(Protocol):
    """The oracle's view of a simulated node. ``seen_*`` are the values at the last check."""

    id: NodeId
    core: RaftCore
    machine: HostedMachine
    seen_term: int
    seen_commit: int
    seen_role: Role

    def holds_durably(self, index: Index, term: Term) -> bool:
        """Whether the entry is in the node's synced log or snapshot."""


class Oracle:
    """Checks Raft's invariants, using a global view of all nodes."""

    def __init__(self) -> None:
        self.leaders: dict[Term, NodeId] = {}
        self.votes: dict[tuple[int, Term], NodeId] = {}
        self.entries: dict[tuple[Index, Term], tuple[Entry, Term]] = {}
        """Maps (index, term) of every entry seen on any node to the entry and the previous term."""
        self.committed: list[Entry] = []
        """All committed entries, from index 1 on."""
        self.commit_terms: list[Term] = []
        """The term in which each entry was committed; ascending."""
        self.acknowledged: Index = 0
        """The highest index whose result was returned to a client."""
        self.answers: dict[Index, object] = {}
        """Maps each log index to the result from the first node that applied the entry."""
        self.wiped: set[NodeId] = set()

    def note_message(self, message: Message) -> None:
        """Check that an outgoing message does not grant a second vote in the same term."""
        if isinstance(message, VoteReply) and message.granted and not message.pre_vote:
            key = (message.storage_id, message.term)
            earlier = self.votes.setdefault(key, message.to)
            if earlier != message.to:
                raise BreachError(
                    f"one vote: node {message.sender} votes for {message.to} in term"
                    f" {message.term}, after a vote for {earlier}"
                )

    def note_write(self, node: ObservedNode, entries: list[Entry]) -> None:
        """Check that the entries appended to a node's log satisfy the log matching property."""
        known = self.entries
        previous = node.core._node.log.term(entries[0].index - 1)
        for entry in entries:
            key = (entry.index, entry.term)
            found = known.get(key)
            if found is None:
                known[key] = (entry, previous)
            elif found[1] != previous or (found[0] is not entry and found[0] != entry):
                raise BreachError(
                    f"log matching: node {node.id} holds {entry} after term {previous},"
                    f" elsewhere {found[0]} after term {found[1]}"
                )
            previous = entry.term

    def note_applied(self, node: ObservedNode, entries: list[Entry]) -> None:
        """Check that a node applies exactly the committed entries, in order."""
        if entries[0].index != node.machine.index + 1:
            raise BreachError(
                f"state-machine safety: node {node.id} applies {entries[0].index} after"
                f" {node.machine.index}"
            )
        committed = self.committed
        for entry in entries:
            if entry.index > len(committed):
                raise BreachError(f"node {node.id} applies {entry}, which no leader committed")
            agreed = committed[entry.index - 1]
            if agreed is not entry and agreed != entry:
                raise BreachError(
                    f"state-machine safety: node {node.id} applies {entry}, others {agreed}"
                )

    def record_result(self, node: ObservedNode, entry: Entry, answer: object) -> None:
        """Check that a node's result for an entry equals the other nodes' results."""
        known = self.answers.setdefault(entry.index, answer)
        if known is not answer and known != answer and repr(known) != repr(answer):
            raise BreachError(
                f"same answers: node {node.id} answers {answer!r} to the command at {entry.index},"
                f" another one has answered {known!r}"
            )

    def observe(self, node: ObservedNode, disks: Mapping[NodeId, ObservedNode]) -> None:
        """Check a node's state after an event."""
        inner = node.core._node
        # A leader steps down at the moment that it commits a configuration without itself.
        is_leader = Role.LEADER in (inner.role, node.seen_role) and inner.term == node.seen_term
        if inner.term != node.seen_term:
            if inner.term < node.seen_term:
                raise BreachError(
                    f"monotony: node {node.id} falls from term {node.seen_term} to {inner.term}"
                )
            node.seen_term = inner.term
        if inner.role != node.seen_role:
            if inner.role == Role.LEADER:
                self._check_new_leader(node)
            node.seen_role = inner.role
        if inner.commit != node.seen_commit:
            if inner.commit < node.seen_commit:
                raise BreachError(
                    f"monotony: node {node.id} falls from commit {node.seen_commit} to"
                    f" {inner.commit}"
                )
            self._check_new_commit(node, disks, leads=is_leader or inner.role == Role.LEADER)
            node.seen_commit = inner.commit

    def _check_new_leader(self, node: ObservedNode) -> None:
        inner = node.core._node
        earlier = self.leaders.setdefault(inner.term, node.id)
        if earlier != node.id:
            raise BreachError(
                f"election safety: nodes {earlier} and {node.id} both lead in term {inner.term}"
            )
        count = bisect_left(self.commit_terms, inner.term)
        if count and count >= inner.log.first() - 1:
            entry = self.committed[count - 1]
            if not inner.log.matches(entry.index, entry.term):
                raise BreachError(
                    f"leader completeness: node {node.id} leads term {inner.term} without {entry}"
                )

    def _check_new_commit(
        self, node: ObservedNode, nodes: Mapping[NodeId, ObservedNode], *, leads: bool
    ) -> None:
        inner = node.core._node
        index = inner.commit
        log = inner.log
        if index > len(self.committed):
            if not leads:
                raise BreachError(f"node {node.id} commits {index}, which no leader committed")
            while len(self.committed) < index:
                entries = log.entries(len(self.committed) + 1, index + 1, 1 << 40)
                self.committed += entries
                self.commit_terms += [inner.term] * len(entries)
            if log.term(index) != inner.term:
                raise BreachError(
                    f"commit on a quorum: node {node.id} of term {inner.term} commits {index},"
                    f" an entry of term {log.term(index)}, by counting replicas"
                )
            self._check_quorum(node, inner.conf_history.current, index, inner.term, nodes)
        elif log.term(index) != self.committed[index - 1].term:
            raise BreachError(
                f"state-machine safety: node {node.id} commits {index} of term {log.term(index)},"
                f" others {self.committed[index - 1]}"
            )

    def _check_quorum(
        self,
        leader: ObservedNode,
        membership: Membership,
        index: Index,
        term: Term,
        nodes: Mapping[NodeId, ObservedNode],
    ) -> None:
        holders = {
            member: member in self.wiped
            or (member in nodes and nodes[member].holds_durably(index, term))
            for member in membership.members()
        }
        if vote_result(membership, holders) != 1:
            raise BreachError(
                f"commit on a quorum: node {leader.id} commits {index} of term {term} with"
                f" {membership}, durable are {holders}"
            )

    def note_read(self, node: ObservedNode, index: Index, acknowledged_before: Index) -> None:
        """Check that a read's index covers every write acknowledged before the read began."""
        if index < acknowledged_before:
            raise BreachError(
                f"fresh reads: node {node.id} reads at {index}, but {acknowledged_before} was"
                " acknowledged before the read began"
            )
