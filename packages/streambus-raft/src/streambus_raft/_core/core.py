"""``RaftCore``: the interface to the Raft algorithm.

The core uses no clock, socket, thread, file or logger. Time is passed in as ticks, and the RNG is
injected. A ``Ready`` lists the work for the core's owner; the ``ready`` module gives its order.
``docs/design/raft.md`` describes the design.

Call the core from one thread at a time. No method blocks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._arguments import (
    BytesLike,
    validate_command,
    validate_commands,
    validate_node_id,
)
from streambus_raft._core import (
    catch_up,
    conf_change,
    election,
    identity,
    leader_transfer,
    replication,
    snapshots,
)
from streambus_raft._core import read_index as _reads
from streambus_raft._core.dispatch import step_message
from streambus_raft._core.election import past_election_timeout
from streambus_raft._core.progress import ProgressState
from streambus_raft._core.quorum import has_quorum
from streambus_raft._core.readiness import ReadinessCheck
from streambus_raft._core.ready import Ready, Standing
from streambus_raft._core.restart import open_node
from streambus_raft._core.state import become_follower
from streambus_raft._core.status import Status, status_of
from streambus_raft._model.entry import ENTRY_OVERHEAD_BYTES, EntryKind, entries_bytes, make_entries
from streambus_raft._model.hard_state import HardState
from streambus_raft._model.storage import Write
from streambus_raft._types import NO_NODE, Dice, Index, NodeId, Role, Term
from streambus_raft.errors import (
    BusyError,
    InvalidArgumentError,
    MembershipError,
    MessageMisdirectedError,
    NotLeaderError,
    ProposalTooLargeError,
    QuarantinedError,
    TransferPendingError,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_raft._core.config import Config
    from streambus_raft._core.state import Node
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.membership import Change, Membership
    from streambus_raft._model.messages import Message
    from streambus_raft._model.storage import LogReader, SnapshotMeta


QUIET_TICKS_MAX = 100


class Proposal(NamedTuple):
    """The log position of a proposal.

    When an entry with another term is applied at ``index``, the proposal is certainly lost. Until
    an entry is applied there, the outcome is unknown.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose
    """For several commands, the first command's index."""
    term: Term


class RaftCore:
    """The Raft algorithm for one node.

    Args:
        config: this node's settings.
        storage: the durable log; the core reads it, and never writes.
        random: chooses election timeouts and the first read ticket (request id); nothing else is
            random.
        applied: the last entry that the state machine has applied already. With None, the state
            machine is first asked to restore the stored snapshot.

    If the storage has lost entries, the node starts in quarantine. It does not participate, and
    reports the reason in ``status()`` and to its peers.
    """

    def __init__(
        self, config: Config, storage: LogReader, random: Dice, applied: Index | None = None
    ) -> None:
        node = self._node = open_node(config, storage, random, applied)
        if node.quarantine is None and election.past_election_timeout(
            node
        ):  # this node is the only voter
            election.on_election_timeout(node)

    # Time

    def tick(self, now_seconds: float) -> None:
        """Tell the core that ``tick_seconds`` have passed.

        Args:
            now_seconds: the current time on a monotonic clock; used only for leases.
        """
        node = self._node
        node.ticks += 1
        _reads.set_clock(node, now_seconds)
        if node.quarantine is not None:
            return
        node.elapsed_ticks += 1
        if node.ticks % node.config.election_ticks == 0:
            node.writes.persist_commit = True
        if node.role == Role.LEADER:
            self._tick_leader()
        else:
            _reads.expire_forwarded(node)
            if node.elapsed_ticks >= node.config.election_ticks:
                node.restart_grace = False
            if election.past_election_timeout(node):
                election.on_election_timeout(node)
        self._process_progress()

    def quiet_ticks(self) -> int:
        """Return the number of upcoming ticks that trigger no timeout, heartbeat or write."""
        return quiet_ticks(self._node)

    @property
    def leads(self) -> bool:
        """Whether this node is the leader of its term."""
        return self._node.role == Role.LEADER

    def _tick_leader(self) -> None:
        node, config = self._node, self._node.config
        if leader_transfer.should_step_down(node):
            leader_transfer.step_down(node)
            return
        for progress in node.progress.values():
            snapshots.count_idle_tick(progress)
            catch_up.tick(node, progress)
        if node.elapsed_ticks >= config.election_ticks:
            node.elapsed_ticks = 0
            if config.check_quorum and self._has_lost_quorum():
                become_follower(node, node.term, NO_NODE)
                return
            conf_change.record_storage_ids(node)
        leader_transfer.tick_transfer(node)
        node.heartbeat_elapsed_ticks += 1
        if node.heartbeat_elapsed_ticks >= config.heartbeat_ticks:
            node.heartbeat_elapsed_ticks = 0
            replication.send_heartbeats(node, _reads.begin_round(node))

    def _has_lost_quorum(self) -> bool:
        node = self._node
        alive = {member: each.active for member, each in node.progress.items()}
        alive[node.id] = True
        for progress in node.progress.values():
            progress.active = False
        has_contact = has_quorum(node.conf_history.current, alive)
        node.no_quorum_ticks = (
            0 if has_contact else node.no_quorum_ticks + node.config.election_ticks
        )
        return not has_contact and node.no_quorum_ticks >= node.config.quorum_ticks

    # Inputs

    def step(self, message: Message) -> None:
        """Process a message; an outdated message, or one from an unknown node, has no effect.

        Raises:
            MessageMisdirectedError: the message is for another node, or claims to come from this
                one.
        """
        node = self._node
        if message.to != node.id or message.sender == node.id:
            raise MessageMisdirectedError(message.sender, message.to, node.id)
        step_message(node, message)
        self._process_progress()

    def propose(self, data: BytesLike) -> Proposal:
        """Append one command. Raises as :meth:`propose_many`."""
        if type(data) is not bytes:
            data = validate_command(data)
        node, config = self._node, self._node.config
        self._check_can_propose()
        size = len(data)
        if size > config.command_bytes_max:
            raise ProposalTooLargeError(size, config.command_bytes_max)
        size += ENTRY_OVERHEAD_BYTES
        if node.proposed.bytes and node.proposed.bytes + size > config.uncommitted_bytes_max:
            raise BusyError(node.proposed.bytes, config.uncommitted_bytes_max, "uncommitted bytes")
        index = node.log.append_command(node.term, data)
        node.proposed.add(index, size)
        return Proposal(index, node.term)

    def propose_many(self, payloads: Iterable[BytesLike]) -> Proposal:
        """Append commands at consecutive indexes: all of them, or none after an error.

        Args:
            payloads: one or more, each up to ``command_bytes_max``.

        Raises:
            InvalidTypeError: a payload is not bytes-like.
            InvalidArgumentError: ``payloads`` is empty.
            NotLeaderError: this node is not the leader, or is transferring leadership.
            BusyError: too many proposed bytes are not yet committed.
            ProposalTooLargeError: a payload exceeds the limit.
            QuarantinedError: this node is quarantined.
        """
        node, config = self._node, self._node.config
        self._check_can_propose()
        commands = validate_commands(payloads)
        if not commands:
            raise InvalidArgumentError("at least one command is required")
        largest = max(map(len, commands))
        if largest > config.command_bytes_max:
            raise ProposalTooLargeError(largest, config.command_bytes_max)
        size = sum(map(len, commands)) + ENTRY_OVERHEAD_BYTES * len(commands)
        if node.proposed.bytes and node.proposed.bytes + size > config.uncommitted_bytes_max:
            raise BusyError(node.proposed.bytes, config.uncommitted_bytes_max, "uncommitted bytes")
        first = node.log.last + 1
        entries = make_entries(first, node.term, EntryKind.COMMAND, commands)
        replication.append_as_leader(node, entries)
        node.proposed.add(node.log.last, size)
        return Proposal(first, node.term)

    def propose_membership(self, changes: Iterable[Change]) -> Proposal:
        """Append a configuration entry with ``changes`` applied; it takes effect immediately.

        If more than one voter changes, this is a joint configuration. The leader leaves the joint
        configuration automatically. Use :meth:`check_readiness` first: a configuration without a
        reachable quorum cannot be undone.

        Raises:
            NotLeaderError, QuarantinedError: as for ``propose_many``.
            MembershipPendingError: a change is in progress, or the leader has not yet committed an
                entry in its term.
            TransferPendingError: leadership is being transferred.
            MembershipError, InvalidTypeError: the changes are invalid.
        """
        self.check_can_change_membership()
        index = conf_change.propose_changes(self._node, changes)
        self._process_progress()
        return Proposal(index, self._node.term)

    def check_can_change_membership(self) -> None:
        """Raise as :meth:`propose_membership` would if no change can start now."""
        if self._node.transfer.target != NO_NODE:
            raise TransferPendingError(self._node.transfer.target)
        self._check_can_propose()
        conf_change.check_none_pending(self._node)

    def check_readiness(self) -> ReadinessCheck:
        """Send heartbeats to find the members that respond and are up to date.

        Returns:
            The running check. A change keeps the cluster available once ``blockers(changes)`` is
            empty.

        Raises:
            NotLeaderError, QuarantinedError: as for ``propose_many``.
        """
        self._check_can_propose()
        self._node.reads.round_wanted = True
        return ReadinessCheck(self._node)

    def _check_can_propose(self) -> None:
        node = self._node
        if node.role != Role.LEADER:
            self._check_not_quarantined()
            raise NotLeaderError(node.leader or None)
        if node.transfer.target != NO_NODE:
            raise NotLeaderError(node.transfer.target, "leadership is being transferred")
        if node.is_leaving:
            raise NotLeaderError(None, "the leader is leaving the cluster")

    def _check_not_quarantined(self) -> None:
        if self._node.quarantine is not None:
            raise QuarantinedError(self._node.quarantine)

    def read_index(self) -> int:
        """Begin a linearizable read, at any node.

        Returns:
            A ticket that identifies the read. The ticket later appears exactly once, in
            ``Ready.reads`` or ``Ready.reads_failed``.

        Raises:
            BusyError: ``pending_reads_max`` reads are already pending.
            QuarantinedError: this node is quarantined.
        """
        node = self._node
        self._check_not_quarantined()
        pending = _reads.pending_reads(node)
        if pending >= node.config.pending_reads_max:
            raise BusyError(pending, node.config.pending_reads_max, "reads")
        return _reads.start_read(node)

    def read_lease(self, now_seconds: float) -> Index | None:
        """Return a linearizable read index from the leader's lease, without contacting peers.

        Args:
            now_seconds: a fresh reading of the clock that is used for ``tick``.

        Returns:
            The log index that must be applied before serving the read. None if there is no valid
            lease, because this node is not the leader, has lost contact with a quorum, tried a
            transfer, or its clock jumped. Use ``read_index`` then.
        """
        if self._node.quarantine is not None:
            return None
        return _reads.lease_index(self._node, now_seconds)

    def confirmed_at(self, term: int, now_seconds: float | None = None) -> float | None:
        """Return the last time at which this node was confirmed as leader in ``term``.

        A quorum has acknowledged the heartbeats that the leader sent at that time, so no other node
        was elected before it. If this node is the only voter, the result is ``now_seconds``.

        Args:
            term: The term in question.
            now_seconds: a fresh reading of the clock that is used for ``tick``. None stands for the
                last tick's time.

        Returns:
            A time on the clock that is used for ``tick``. None if this node is not the leader in
            ``term``, or has not yet committed an entry in that term.
        """
        node = self._node
        if node.quarantine is not None or node.term != term:
            return None
        return _reads.confirmed_at(node, node.now if now_seconds is None else now_seconds)

    def transfer_leadership(self, target: NodeId) -> None:
        """Transfer leadership to ``target``; the transfer times out after ``election_ticks``.

        Another call redirects the transfer, or cancels it if the target is this node. A target that
        was already told to campaign may still win.

        Raises:
            NotLeaderError, QuarantinedError: as for ``propose_many``.
            TransferError: the target is not a voter, or is quarantined; an earlier transfer
                continues.
            InvalidTypeError, InvalidArgumentError: the target is not a node id.
        """
        node, target = self._node, validate_node_id(target)
        self._check_not_quarantined()
        if node.role != Role.LEADER:
            raise NotLeaderError(node.leader or None)
        leader_transfer.start_transfer(node, target)

    def campaign(self) -> None:
        """Try to become leader now; a no-op if this node leads or may not campaign."""
        if self._node.quarantine is None:
            election.campaign(self._node)
            self._process_progress()

    def leader_gone(self, leader: NodeId) -> None:
        """Report that the leader's process has exited, to start an election without a timeout.

        Has no effect unless this node follows ``leader``. A false report affects only lease reads:
        the old leader may keep serving them after its successor is elected. Do not use lease reads
        if reports can be false.
        """
        if self._node.quarantine is None:
            election.leader_gone(self._node, leader)
            self._process_progress()

    def report_unreachable(self, member: NodeId) -> None:
        """Report lost messages to ``member``; replication resumes at its last acknowledgement."""
        progress = self._node.progress.get(member)
        if progress is not None and progress.state == ProgressState.REPLICATE:
            progress.become_probe()

    # The owner's completed work

    def persisted(self, sequence: int) -> None:
        """Report that every write up to ``sequence`` is durable."""
        node = self._node
        while node.writes.under_way and node.writes.under_way[0][0] <= sequence:
            done, began_ticks = node.writes.under_way.popleft()
            if done == node.writes.vote_sequence:
                election.vote_persisted(node, node.ticks - began_ticks)
            installed = node.writes.installing.pop(done, None)
            if installed is not None and not node.writes.installing:
                node.restore = installed
        node.log.persisted(sequence)
        while node.writes.deferred_messages and node.writes.deferred_messages[0][0] <= sequence:
            message = node.writes.deferred_messages.popleft()[1]
            if message.to != node.id:
                node.messages.append(message)
            elif node.quarantine is None:
                step_message(node, message)
        if node.role == Role.LEADER:
            replication.advance_commit(node)
        self._process_progress()

    def applied(self, index: Index) -> None:
        """Report that the state machine holds the effects of all entries up to ``index``.

        Raises:
            InvalidArgumentError: no ``Ready`` has returned that entry.
        """
        node = self._node
        if index > node.delivered:
            raise InvalidArgumentError(
                f"cannot mark {index} as applied: ready() returned entries up to {node.delivered}"
            )
        node.applied = max(node.applied, index)
        node.applying.release(index)

    def storage_failed(self, reason: str) -> None:
        """Report a storage failure: the node stops participating, and tells its peers why."""
        identity.enter_quarantine(self._node, reason)

    def resign(self) -> None:
        """Step down without a successor, because this node cannot act as a leader for some time."""
        node = self._node
        if node.role == Role.LEADER:
            become_follower(node, node.term, NO_NODE)

    def compacted(self) -> None:
        """Report a log compaction, so that the core discards obsolete configurations."""
        self._node.conf_history.compact(self._node.storage.first_index() - 1)

    def _process_progress(self) -> None:
        """Act on a new commit index or a confirmed heartbeat round."""
        node = self._node
        while node.commit_advanced:
            node.commit_advanced = False
            if node.role == Role.LEADER:
                _reads.enqueue_deferred(node)
                conf_change.after_commit(node)
        if node.role == Role.LEADER:
            leader_transfer.finish_if_caught_up(node)
            _reads.release_reads(node)

    # The owner's pending work

    def has_ready(self) -> bool:
        """Whether ``ready`` would return any work for the caller."""
        node = self._node
        # Check the cheap and likely conditions first: owners call this after every event.
        if node.messages or node.reads.answered or node.reads.failed or node.reads.round_wanted:
            return True
        if node.is_dirty() or (node.commit > node.delivered and self._can_apply()):
            return True
        if node.restore is not None or (node.writes.persist_commit and self._commit_write_due()):
            return True
        if node.soft_state != (node.role, node.term, node.leader):
            return True
        if node.quarantine is not None and not node.quarantine_reported:
            return True
        return node.role == Role.LEADER and self._has_pending_appends()

    def _can_apply(self) -> bool:
        node = self._node
        return (
            node.quarantine is None
            and self._max_appliable_index() > node.delivered
            and node.applying.bytes < node.config.apply_bytes_max
            and not node.writes.installing
            and node.writes.install is None
        )

    def _max_appliable_index(self) -> Index:
        """Return the highest index that may be applied: committed, and durable on this node."""
        return min(self._node.commit, self._node.log.stable)

    def _has_pending_appends(self) -> bool:
        node = self._node
        last, commit = node.log.last, node.commit
        for progress in node.progress.values():
            if progress.next <= last and not progress.is_paused:
                return True
            if (
                progress.commit_sent < commit
                and progress.commit_sent < progress.match
                and progress.state == ProgressState.REPLICATE
            ):
                return True
        return False

    def ready(self) -> Ready:
        """Return the next batch of work: data to persist, messages to send, entries to apply."""
        node = self._node
        if node.role == Role.LEADER:
            replication.broadcast_appends(node)
            if node.reads.round_wanted:
                replication.send_heartbeats(node, _reads.begin_round(node))
                _reads.release_reads(node)
            else:
                replication.send_heartbeats(node, 0)
        changed = None
        if node.soft_state != (node.role, node.term, node.leader):
            changed = node.soft_state = Standing(node.role, node.term, node.leader)
        write = None
        if node.is_dirty():
            write = self._take_write(must_sync=True)
        elif self._commit_write_due():
            write = self._take_write(must_sync=False)
        restore = self._take_restore()
        result = Ready(
            write,
            node.messages,
            restore,
            self._take_committed(),
            node.reads.answered,
            node.reads.failed,
            changed,
            self._take_quarantine(),
        )
        node.messages, node.reads.answered, node.reads.failed = [], [], []
        return result

    def _take_quarantine(self) -> str | None:
        node = self._node
        if node.quarantine is None or node.quarantine_reported:
            return None
        node.quarantine_reported = True
        return node.quarantine

    def _commit_write_due(self) -> bool:
        """Whether the stored commit index is stale, and no other write will update it."""
        node = self._node
        if not node.writes.persist_commit or node.quarantine is not None:
            return False
        return node.writes.hard_state.commit < min(node.commit, node.log.stable)

    def _take_write(self, *, must_sync: bool) -> Write:
        node = self._node
        node.writes.sequence += 1
        hard_state = HardState(node.term, node.vote, min(node.commit, node.log.stable))
        entries = node.log.take_unwritten(node.writes.sequence)
        write = Write(
            node.writes.sequence,
            hard_state if hard_state != node.writes.hard_state else None,
            tuple(node.writes.pieces),
            node.writes.install,
            entries,
            must_sync=must_sync,
        )
        node.writes.persist_commit = False
        if hard_state[:2] != node.writes.hard_state[:2]:
            node.writes.vote_sequence = node.writes.sequence
        node.writes.hard_state = hard_state
        if node.writes.install is not None:
            node.writes.installing[node.writes.sequence] = node.writes.install
        node.writes.pieces, node.writes.install = [], None
        node.writes.under_way.append((node.writes.sequence, node.ticks))
        return write

    def _take_restore(self) -> SnapshotMeta | None:
        node = self._node
        meta, node.restore = node.restore, None
        if meta is not None:
            node.delivered = meta.index
        return meta

    def _take_committed(self) -> list[Entry]:
        node = self._node
        if not self._can_apply():
            return []
        stop = self._max_appliable_index() + 1
        available_bytes = node.config.apply_bytes_max - node.applying.bytes
        entries = node.log.entries(node.delivered + 1, stop, available_bytes)
        node.delivered = entries[-1].index
        size = entries_bytes(entries)
        node.applying.add(node.delivered, size)
        catch_up.record_committed(node, node.delivered, size)
        return entries

    # Queries

    def membership(self) -> Membership:
        """Return the newest configuration in the log; it may be uncommitted."""
        return self._node.conf_history.current

    def membership_at(self, index: Index) -> Membership:
        """Return the configuration that was active at ``index``, for a snapshot at that index.

        Raises:
            MembershipError: this node joined after ``index``, and does not know that configuration.
                No snapshot is possible yet.
        """
        membership = self._node.conf_history.at(index)
        if not membership.voters:
            raise MembershipError(f"the configuration at {index} is unknown to this node")
        return membership

    def is_snapshot_in_use(self) -> bool:
        """Whether a new snapshot should wait, because a member is receiving the stored one."""
        node = self._node
        return any(
            each.snapshot is not None and catch_up.retained_after(node, each) is not None
            for each in node.progress.values()
        )

    def compactable(self, index: Index) -> Index:
        """Lower a compaction's last index, to keep the entries of members that are catching up."""
        node = self._node
        retained = (catch_up.retained_after(node, each) for each in node.progress.values())
        return min([index, *(each for each in retained if each is not None)])

    def status(self) -> Status:
        """Return a copy of the node's observable state."""
        return status_of(self._node)


def quiet_ticks(node: Node) -> int:
    """Return the number of upcoming ticks that trigger no timeout, heartbeat or write.

    The leader of a single-node cluster has no timeout to wait for, and gets ``QUIET_TICKS_MAX``.
    """
    config = node.config
    quiet = QUIET_TICKS_MAX
    if node.quarantine is not None:
        return quiet
    if node.role != Role.LEADER:
        if node.reads.forwarded or past_election_timeout(node):
            return 0
        quiet = node.timeout_ticks - node.elapsed_ticks - 1
    elif node.writes.under_way or node.transfer.target != NO_NODE:
        return 0
    elif node.progress or node.conf_history.current.storage_of(node.id) is None:
        quiet = min(
            config.heartbeat_ticks - node.heartbeat_elapsed_ticks - 1,
            config.election_ticks - node.elapsed_ticks - 1,
        )
    if node.writes.hard_state.commit < min(node.commit, node.log.stable):
        quiet = min(quiet, config.election_ticks - node.ticks % config.election_ticks - 1)
    return max(0, quiet)
