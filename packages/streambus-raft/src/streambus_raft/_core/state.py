"""A node's state, its role transitions, and operations shared by all parts of the algorithm.

``election``, ``replication``, ``read_index``, ``conf_change``, ``snapshots`` and
``leader_transfer`` are functions over one ``Node``. ``RaftCore`` is their public interface.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_raft._core.backlog import Backlog
from streambus_raft._core.conf_history import MembershipHistory
from streambus_raft._core.config import PRIORITY_MAX
from streambus_raft._core.log import Log
from streambus_raft._core.progress import InflightWindow, Progress
from streambus_raft._core.ready import Standing
from streambus_raft._model.hard_state import HardState
from streambus_raft._model.messages import VoteReply
from streambus_raft._types import NO_NODE, NUMBER_MAX, Dice, Index, NodeId, Role, Term

if TYPE_CHECKING:
    from streambus_raft._core.config import Config
    from streambus_raft._core.ready import ReadState
    from streambus_raft._model.messages import Message
    from streambus_raft._model.storage import LogReader, SnapshotMeta, SnapshotPiece


ROUNDS_MAX = 1024
"""Maximum number of heartbeat rounds whose start time is kept.

If a round's start time is evicted, a lease based on that round is no longer valid.
"""


class Reads:
    """Pending linearizable reads, and the heartbeat rounds that confirm them."""

    def __init__(self, random: Dice) -> None:
        self.round = 0
        """The leader's latest round of heartbeats."""
        self.round_wanted = False
        """Whether a pending read needs a new heartbeat round."""
        self.rounds_acked: dict[NodeId, int] = {}
        """The latest round that each member has acknowledged."""
        self.round_times: deque[tuple[int, float]] = deque(maxlen=ROUNDS_MAX)
        """(round number, start time) of the last confirmed heartbeat round and all later ones."""
        self.deferred: list[tuple[NodeId, int]] = []
        """Reads that wait for the leader's first commit in its term, as (origin node, ticket)."""
        self.waiting: deque[tuple[int, Index, NodeId, int]] = deque()
        """Reads that wait for a quorum to acknowledge a heartbeat round.

        Each is (round number, read index, origin node, ticket).
        """
        self.forwarded: dict[int, int] = {}
        """Maps the id of each read forwarded to the leader to the tick at which it was sent."""
        self.next_ticket = random.randrange(1, NUMBER_MAX // 2)
        """The next read's id. It starts at random, so replies from before a restart never match."""
        self.answered: list[ReadState] = []
        """Confirmed reads, for the next ``Ready``."""
        self.failed: list[int] = []
        """Failed reads, for the next ``Ready``."""


class Writes:
    """Pending storage writes, and the messages that wait until they are durable."""

    def __init__(self, hard_state: HardState) -> None:
        self.sequence = 0
        """The sequence number of the latest write."""
        self.hard_state = hard_state
        """The hard state of the latest write."""
        self.persist_commit = False
        """The next ``Ready`` must persist the commit index, even with nothing else to write."""
        self.pieces: list[SnapshotPiece] = []
        """Received snapshot chunks to include in the next write."""
        self.install: SnapshotMeta | None = None
        """A fully received snapshot for the next write to install."""
        self.installing: dict[int, SnapshotMeta] = {}
        """Maps a write's sequence number to the snapshot that the write installs."""
        self.under_way: deque[tuple[int, int]] = deque()
        """Writes that are not yet durable: (sequence, tick at which it was handed out)."""
        self.vote_sequence = 0
        """The sequence number of the latest write that changed the term or the vote."""
        self.deferred_messages: deque[tuple[int, Message]] = deque()
        """(sequence, message): each message is sent once its write is durable."""


class Transfer:
    """The state of a leadership transfer."""

    def __init__(self) -> None:
        self.target: NodeId = NO_NODE
        """``NO_NODE`` while no transfer is in progress."""
        self.ticks = 0
        """Ticks since the transfer began."""
        self.notified = False
        """Whether ``TimeoutNow`` was sent to the target since the last heartbeat."""


class Node:
    """The state of one node; each function that changes it keeps the invariants noted here."""

    def __init__(self, config: Config, storage: LogReader, random: Dice) -> None:
        state = storage.state()
        self.config = config
        self.random = random
        self.id = config.node_id
        self.storage = storage
        self.storage_id = state.storage_id
        self.log = Log(storage)
        self.conf_history = MembershipHistory(state.snapshot.index, state.snapshot.membership)

        self.term: Term = state.hard_state.term
        self.vote: NodeId = state.hard_state.vote
        self.role = Role.FOLLOWER
        self.leader: NodeId = NO_NODE
        self.votes: dict[NodeId, bool] = {}
        """Responses to this node's current campaign."""
        self.quarantine: str | None = None
        """The quarantine reason. Never cleared."""
        self.quarantine_reported = False
        self.soft_state = Standing(self.role, self.term, self.leader)
        """The role, term and leader that the latest ``Ready`` reported."""

        # Commit and application: applied <= delivered <= commit, and delivered <= log.stable.
        self.commit: Index = state.snapshot.index
        self.commit_advanced = False
        self.delivered: Index = state.snapshot.index
        self.applied: Index = state.snapshot.index
        self.applying = Backlog()
        """Entries that a ``Ready`` has returned and that are not yet applied."""
        self.restore: SnapshotMeta | None = None
        """A durable snapshot that the next ``Ready`` gives to the state machine."""

        # Time, in ticks.
        self.ticks = 0
        self.now = 0.0
        """The clock at the last tick; for leases only."""
        self.elapsed_ticks = 0
        """Ticks since the last leader contact or vote (follower), or quorum check (leader)."""
        self.no_quorum_ticks = 0
        """On a leader: ticks without contact to a quorum, in whole election timeouts."""
        self.timeout_ticks = 0
        self.lost_campaigns = 0
        """Consecutive campaigns that timed out; each doubles the next election timeout."""
        self.heartbeat_elapsed_ticks = 0
        self.restart_grace = state.hard_state.term > 0
        """Set after a restart: a leader's lease may still rely on this node refusing votes."""

        # Leadership. All of it is empty while this node is not the leader.
        self.progress: dict[NodeId, Progress] = {}
        self.sessions = 0
        """The number of replication sessions that this leader has started in its term."""
        self.term_start: Index = 0
        """The index of the first entry of this leader's term."""
        self.proposed = Backlog()
        """The sizes of the entries proposed in this term and not yet committed."""
        self.is_leaving = False
        """Whether the active configuration excludes this leader."""
        self.transfer = Transfer()
        self.lease_forfeited = False
        """Whether leases are disabled for this term, because ``TimeoutNow`` was sent."""

        self.reads = Reads(random)
        self.writes = Writes(HardState(self.term, self.vote, state.hard_state.commit))
        self.messages: list[Message] = []
        """Outgoing messages, for the next ``Ready``."""
        self.partial_snapshot: SnapshotMeta | None = state.partial
        """The snapshot that is being received."""
        self.partial_bytes = state.partial_bytes
        self.ignored = 0
        """The number of ignored messages: stale, or from an unknown node."""

    # Configuration

    def is_voter(self) -> bool:
        """Whether this node is a voter in the active configuration."""
        return self.conf_history.current.is_voter(self.id)

    def is_only_voter(self) -> bool:
        """Whether this node is the cluster's only voter, so no other node can be elected."""
        current = self.conf_history.current
        return current.voters == (self.id,) and not current.outgoing

    def has_storage_mismatch(self) -> bool:
        """Whether the configuration records a different storage id for this node.

        If so, this storage lacks the votes and acknowledgements of the recorded storage.
        """
        known = self.conf_history.current.storage_of(self.id)
        return known is not None and known != self.storage_id

    # Durability

    def is_dirty(self) -> bool:
        """Whether there are entries, a term, a vote or snapshot data not yet sent to storage."""
        writes, written = self.writes, self.writes.hard_state
        return self.quarantine is None and (
            self.log.submitted < self.log.last
            or self.term != written.term
            or self.vote != written.vote
            or writes.install is not None
            or bool(writes.pieces)
        )

    def is_stalled(self) -> bool:
        """Whether a write has been in progress for longer than ``storage_stall_ticks``."""
        in_flight = self.writes.under_way
        return bool(in_flight) and self.ticks - in_flight[0][1] > self.config.storage_stall_ticks

    def send(self, message: Message) -> None:
        """Immediately send a message that does not depend on this node's durable state."""
        self.messages.append(message)

    def send_durable(self, message: Message) -> None:
        """Send a message once all of this node's state changes so far are durable."""
        writes = self.writes
        if self.is_dirty():
            writes.deferred_messages.append((writes.sequence + 1, message))
        elif writes.under_way:
            writes.deferred_messages.append((writes.under_way[-1][0], message))
        else:
            self.messages.append(message)

    # Timers

    def reset_election_timeout(self, *, again: bool = False) -> None:
        """Choose a random election timeout; a node with a lower priority waits longer.

        Args:
            again: whether this node is already campaigning. If so, a low priority adds no delay.
                Otherwise a higher-priority candidate that cannot win would always time out first,
                stay a term ahead, and keep this node from winning.
        """
        ticks = self.config.election_ticks
        penalty = 0 if again else (PRIORITY_MAX - self.config.priority) * 2 * ticks // PRIORITY_MAX
        self.timeout_ticks = ticks + self.random.randrange(0, ticks) + penalty
        self.elapsed_ticks = 0

    def in_leader_lease(self) -> bool:
        """Whether this node must ignore vote requests because a leader's lease may be valid."""
        if not self.config.check_quorum or self.elapsed_ticks >= self.config.election_ticks:
            return False
        return self.leader != NO_NODE or self.restart_grace

    # Leadership

    def new_progress(self, next_index: Index) -> Progress:
        """Start a new replication session with a member, and return its progress tracker."""
        self.sessions += 1
        window = InflightWindow(self.config.inflight_appends_max, self.config.inflight_bytes_max)
        return Progress(next_index, self.sessions, window)

    def match_indexes(self) -> dict[NodeId, int]:
        """Map each member to its last durable index, omitting members with a replaced disk."""
        found = {node: each.match for node, each in self.progress.items() if not each.foreign}
        found[self.id] = self.log.stable
        return found

    def committed_in_term(self) -> bool:
        """Whether this node is the leader, and has committed an entry in its current term."""
        return self.role == Role.LEADER and self.commit >= self.term_start


def become_follower(node: Node, term: Term, leader: NodeId) -> None:
    """Become a follower of ``leader`` (``NO_NODE`` if unknown); ``term`` must not decrease."""
    assert term >= node.term
    if term > node.term:
        _enter_term(node, term)
    _clear_leader_state(node)
    if leader != node.leader:
        fail_forwarded_reads(node)
    # A higher term alone does not restart the election clock. Quick candidates that cannot win
    # would otherwise keep the only electable one from campaigning (paper, 5.2).
    if leader != NO_NODE or node.role == Role.LEADER:
        node.reset_election_timeout()
        node.lost_campaigns = 0
    node.role = Role.FOLLOWER
    node.leader = leader


def become_pre_candidate(node: Node) -> None:
    """Begin a pre-vote; term and vote stay as they are."""
    _clear_leader_state(node)
    fail_forwarded_reads(node)
    node.role = Role.PRE_CANDIDATE
    node.leader = NO_NODE
    node.votes = {}
    node.reset_election_timeout(again=True)
    node.restart_grace = False


def become_candidate(node: Node) -> None:
    """Begin a new term and vote for this node; its own vote counts when it is durable."""
    _clear_leader_state(node)
    fail_forwarded_reads(node)
    _enter_term(node, Term(node.term + 1))
    node.role = Role.CANDIDATE
    node.leader = NO_NODE
    node.vote = node.id
    node.votes = {}
    node.reset_election_timeout(again=True)
    node.timeout_ticks <<= node.lost_campaigns  # the voters' disks may be slow
    node.restart_grace = False
    own = VoteReply(
        node.id, node.id, node.term, pre_vote=False, granted=True, storage_id=node.storage_id
    )
    node.send_durable(own)


def _enter_term(node: Node, term: Term) -> None:
    node.term = term
    node.vote = NO_NODE
    # Drop messages that still wait for the disk: they belong to an older term, and their receivers
    # would ignore them.
    node.writes.deferred_messages.clear()


def _clear_leader_state(node: Node) -> None:
    """Drop a leader's state; this node's own reads that waited for a quorum fail."""
    node.progress = {}
    node.proposed.clear()
    node.transfer.target = NO_NODE
    node.reads.rounds_acked = {}
    node.reads.round_times.clear()
    node.reads.round_wanted = False
    for origin, ticket in node.reads.deferred:
        if origin == node.id:
            node.reads.failed.append(ticket)
    for _, _, origin, ticket in node.reads.waiting:
        if origin == node.id:
            node.reads.failed.append(ticket)
    node.reads.deferred.clear()
    node.reads.waiting.clear()


def fail_forwarded_reads(node: Node) -> None:
    """Fail the reads that were sent to a leader whom this node no longer follows."""
    node.reads.failed.extend(node.reads.forwarded)
    node.reads.forwarded.clear()
