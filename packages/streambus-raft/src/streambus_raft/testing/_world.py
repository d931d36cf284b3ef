"""The simulated nodes, and the clock, network and trace that they share."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from streambus_raft._core.config import Config
from streambus_raft._core.core import RaftCore
from streambus_raft._model.codec import Codec
from streambus_raft._model.entry import EntryKind
from streambus_raft._model.membership import new_membership
from streambus_raft._model.storage import EMPTY_SNAPSHOT, bootstrap_snapshot
from streambus_raft._types import NodeId, Role
from streambus_raft.errors import MembershipError
from streambus_raft.testing._disk import SimulatedDisk
from streambus_raft.testing._errors import BreachError
from streambus_raft.testing._kernel import Kernel
from streambus_raft.testing._oracle import Oracle
from streambus_raft.testing._subject import HostedMachine
from streambus_raft.testing._trace import TraceLine

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_raft._core.ready import Ready
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.messages import Message
    from streambus_raft._types import Index, Term
    from streambus_raft.testing._plan import Plan
    from streambus_raft.testing._subject import Subject

    ResultCallback = Callable[[object, bool], None]
    """A callback for a result and whether the outcome is certain; see ``SimulatedNode.propose``."""


READIES_MAX = 5_000
"""Maximum ``Ready`` batches after one event."""


class World:
    """The nodes and the network of a simulation, without clients or injected faults."""

    def __init__(self, plan: Plan, subject: Subject, *, tracing: bool) -> None:
        self.plan = plan
        self.tracing = tracing
        self.subject = subject
        self.lines: list[TraceLine] = []
        self.kernel = Kernel()
        self.oracle = Oracle()
        self.random = Random(f"{plan.seed}/network")
        self.blocked: set[tuple[NodeId, NodeId]] = set()
        self.loss = plan.loss
        self.healing = False
        self.messages = 0
        self._codec = Codec(f"simulation {plan.seed}") if plan.encoded else None
        self._last_storage_id = 1000
        voters = range(1, plan.voters + 1)
        membership = new_membership(voters, range(plan.voters + 1, plan.voters + plan.learners + 1))
        if plan.registered:
            membership = membership.with_storages(
                {node: 1001 + position for position, node in enumerate(membership.members())}
            )
        self.first_snapshot = bootstrap_snapshot(membership)
        self.nodes: dict[NodeId, SimulatedNode] = {}
        for node in membership.members():
            disk = SimulatedDisk(self.next_storage_id(), self.first_snapshot)
            self.nodes[node] = SimulatedNode(self, node, disk)

    def next_storage_id(self) -> int:
        """Return the identity of a new disk."""
        self._last_storage_id += 1
        return self._last_storage_id

    def ensure_node(self, node_id: NodeId) -> None:
        """Start a node in join mode, unless a node with this id already exists."""
        if node_id not in self.nodes:
            disk = SimulatedDisk(self.next_storage_id(), EMPTY_SNAPSHOT)
            node = self.nodes[node_id] = SimulatedNode(self, node_id, disk)
            node.start()

    def trace(self, kind: str, who: int, what: object) -> None:
        """Record an event, if ``tracing``."""
        if self.tracing:
            self.lines.append(TraceLine(self.kernel.now, kind, who, what))

    # The network

    def send(self, message: Message) -> None:
        """Send a message. It may be lost, repeated or late."""
        self.messages += 1
        self.oracle.note_message(message)
        random, plan = self.random.random, self.plan
        if (message.sender, message.to) in self.blocked or random() < self.loss:
            if self.tracing:
                self.trace("lost", message.sender, message)
            return
        if self._codec is not None:
            message = self._codec.decode(self._codec.encode(message))
        while True:
            delay = plan.delay_min + random() * (plan.delay_max - plan.delay_min)
            if random() < plan.straggler:
                delay += random() * plan.straggler_max
            self.kernel.after(delay, self._deliver, message)
            if self.tracing:
                self.trace("send", message.sender, (message, delay))
            if random() >= plan.duplication:
                return

    def _deliver(self, message: Message) -> None:
        if (message.sender, message.to) in self.blocked:
            return
        node = self.nodes.get(message.to)
        if node is not None:
            if self.tracing and node.up:
                self.trace("receive", message.to, message)
            node.deliver(message)


class SimulatedNode:
    """A simulated machine with a disk, which runs a ``RaftCore`` while ``up`` is True."""

    def __init__(self, simulation: World, node_id: NodeId, disk: SimulatedDisk) -> None:
        plan = simulation.plan
        self.simulation = simulation
        self.id = node_id
        self.disk = disk
        self.random = Random(f"{plan.seed}/{node_id}")
        self.rate = 1.0 + self.random.uniform(-plan.skew_max, plan.skew_max)
        """The rate of this node's clock relative to true time."""
        self.clock_offset = self.random.uniform(0, 1000)
        self.sync_max = plan.sync_max
        self.hung = False
        """Whether the disk hangs, so that no sync completes."""
        self.life = 0
        """The number of starts. Events scheduled before a restart are ignored."""
        self.up = False
        self.paused_until = 0.0
        self.machine = HostedMachine(simulation.subject)
        self.saved_machine: tuple[int, Index, bytes] = (0, 0, b"")
        """The durable state machine, if the plan has one: (storage, index, bytes)."""
        self.config = Config(
            node_id=node_id,
            heartbeat_ticks=plan.heartbeat_ticks,
            election_ticks=plan.election_ticks,
            pre_vote=plan.pre_vote,
            check_quorum=plan.check_quorum,
            tick_seconds=plan.tick_seconds,
            clock_drift_max=2.1 * plan.skew_max,
            append_bytes_max=plan.append_bytes_max,
            inflight_appends_max=plan.inflight_appends_max,
            snapshot_chunk_bytes=plan.snapshot_chunk_bytes,
            uncommitted_bytes_max=plan.uncommitted_bytes_max,
            priority=self.random.choice((100, 100, 100, 60)),
        )
        self.seen_term = 0
        self.seen_commit = 0
        self.seen_role = Role.FOLLOWER
        self.core: RaftCore
        self.proposals: dict[tuple[Index, Term], ResultCallback] = {}
        self.reads: dict[int, tuple[Index, ResultCallback, str]] = {}
        """Maps each pending read's ticket to (index acknowledged at its start, callback, key)."""
        self.due_reads: list[tuple[Index, ResultCallback, str]] = []
        self._last_sync = 0.0

    # Start and crash

    def start(self) -> None:
        """Start the node from the state on its disk."""
        self.life += 1
        self.up = True
        self.paused_until = 0.0
        applied = None
        self.machine = HostedMachine(self.simulation.subject)
        storage_id, index, saved = self.saved_machine
        if self.simulation.plan.durable_machine and storage_id == self.disk.storage_id:
            self.machine = HostedMachine(self.simulation.subject, index, saved)
            applied = index
        # Every term that this node has sent to another node must be on its disk.
        self.core = RaftCore(self.config, self.disk, Random(self.random.getrandbits(60)), applied)
        self.seen_role = Role.FOLLOWER
        self.seen_commit = self.core._node.commit
        self._last_sync = self.simulation.kernel.now
        self.simulation.trace("start", self.id, self.core.status())
        self._drain_ready()
        self._schedule_tick()

    def crash(self) -> None:
        """Simulate a power cut, which loses some or all of the unsynced writes."""
        self.up = False
        random = self.random
        if self.core._node.term > self.disk.memory.hard_state.term:
            # This term was never written to storage, so no other node has seen it.
            self.seen_term = self.disk.memory.hard_state.term
        self.disk.crash(
            random.randint(0, len(self.disk.unsynced)), random.randint(0, 4), random.randint(0, 3)
        )
        self.seen_term = min(self.seen_term, self.disk.memory.hard_state.term)
        self.simulation.trace("crash", self.id, self.disk.memory.last)
        for result in self.proposals.values():
            result(None, False)
        for _, result, _ in [*self.reads.values(), *self.due_reads]:
            result(None, False)
        self.proposals, self.reads, self.due_reads = {}, {}, []

    def clock(self) -> float:
        """Return the time of this node's clock."""
        return self.simulation.kernel.now * self.rate + self.clock_offset

    def holds_durably(self, index: Index, term: Term) -> bool:
        """Whether an entry is on the disk, or in its snapshot."""
        image = self.disk.disk
        position = index - image.offset
        if position < 0:
            return True
        return position < len(image.entries) and image.entries[position].term == term

    # Events

    def _schedule_tick(self) -> None:
        period = self.simulation.plan.tick_seconds / self.rate
        self.simulation.kernel.after(period, self._tick, self.life)

    def _tick(self, incarnation: int) -> None:
        if incarnation != self.life or not self.up:
            return
        now = self.simulation.kernel.now
        if now < self.paused_until:
            self.simulation.kernel.after(self.paused_until - now, self._tick, incarnation)
            return
        self.core.tick(self.clock())
        self._drain_ready()
        self._schedule_tick()

    def deliver(self, message: Message) -> None:
        """Handle a message."""
        if not self.up:
            return
        kernel = self.simulation.kernel
        if kernel.now < self.paused_until:
            kernel.after(self.paused_until - kernel.now, self.deliver, message)
            return
        self.core.step(message)
        self._drain_ready()

    def _on_synced(self, incarnation: int, sequence: int) -> None:
        if incarnation != self.life or not self.up:
            return
        kernel = self.simulation.kernel
        if self.hung or kernel.now < self.paused_until:
            wait = 0.1 if self.hung else self.paused_until - kernel.now
            kernel.after(wait, self._on_synced, incarnation, sequence)
            return
        unsynced = self.disk.unsynced
        count = 0
        while count < len(unsynced) and unsynced[count].sequence <= sequence:
            count += 1
        self.disk.sync_first(count)
        self.core.persisted(sequence)
        self._drain_ready()

    # For clients. The node must be up and not paused.

    def propose(self, data: bytes, answer: ResultCallback) -> None:
        """Propose a command. Errors from ``RaftCore`` propagate.

        ``answer(result, True)`` means that this node has applied it. ``answer(None, True)`` means
        that no node ever will. ``answer(None, False)`` means that the outcome is unknown.
        """
        proposal = self.core.propose(data)
        self.proposals[proposal] = answer
        self._drain_ready()

    def propose_many(self, payloads: list[bytes]) -> None:
        """Propose commands without waiting for results. Errors from ``RaftCore`` propagate."""
        self.core.propose_many(payloads)
        self._drain_ready()

    def read(self, key: str, answer: ResultCallback) -> None:
        """Begin a linearizable read. Errors from ``RaftCore`` propagate."""
        acknowledged = self.simulation.oracle.acknowledged
        ticket = self.core.read_index()
        self.reads[ticket] = (acknowledged, answer, key)
        self._drain_ready()

    def read_by_lease(self, key: str, answer: ResultCallback) -> bool:
        """Read under the leader's lease; return False if this node has no valid lease."""
        acknowledged = self.simulation.oracle.acknowledged
        index = self.core.read_lease(self.clock())
        if index is None:
            return False
        self.simulation.oracle.note_read(self, index, acknowledged)
        self.due_reads.append((index, answer, key))
        self._complete_due_reads()
        return True

    def act(self, action: Callable[[RaftCore], object]) -> None:
        """Call ``action`` with this node's ``RaftCore``; any error propagates."""
        action(self.core)
        self._drain_ready()

    # Processing of each Ready

    def _drain_ready(self) -> None:
        core, simulation = self.core, self.simulation
        simulation.oracle.observe(self, simulation.nodes)
        rounds = 0
        while core.has_ready():
            self._process_ready(core.ready())
            simulation.oracle.observe(self, simulation.nodes)
            rounds += 1
            if rounds > READIES_MAX:
                raise BreachError(
                    f"endless work: node {self.id} never stops producing Ready batches"
                )

    def _process_ready(self, ready: Ready) -> None:
        simulation = self.simulation
        write = ready.write
        if write is not None:
            if write.entries:
                simulation.oracle.note_write(self, write.entries)
            self.disk.write(write)
            now = simulation.kernel.now
            duration = self.random.random() * self.sync_max if write.must_sync else 0.0
            self._last_sync = max(self._last_sync, now + duration)
            simulation.kernel.after(
                self._last_sync - now, self._on_synced, self.life, write.sequence
            )
            if simulation.tracing:
                simulation.trace("write", self.id, write)
        if ready.standing is not None and simulation.tracing:
            simulation.trace("standing", self.id, ready.standing)
        if ready.quarantine is not None:
            self.disk.condemn(ready.quarantine)
            simulation.trace("quarantine", self.id, ready.quarantine)
        for message in ready.messages:
            simulation.send(message)
        if ready.restore is not None:
            meta = ready.restore
            data = self.disk.contents[meta]
            self.machine = HostedMachine(simulation.subject, meta.index, data)
            self._resolve_skipped_proposals()
            self.core.applied(ready.restore.index)
        if ready.committed:
            self._apply(ready.committed)
        for read in ready.reads:
            acknowledged, result, key = self.reads.pop(read.ticket)
            simulation.oracle.note_read(self, read.index, acknowledged)
            self.due_reads.append((read.index, result, key))
        for ticket in ready.reads_failed:
            self.reads.pop(ticket)[1](None, False)
        if self.due_reads:
            self._complete_due_reads()

    def _apply(self, entries: list[Entry]) -> None:
        simulation, machine = self.simulation, self.machine
        simulation.oracle.note_applied(self, entries)
        for entry in entries:
            result = None
            if entry.kind == EntryKind.COMMAND:
                result = machine.apply(entry.index, entry.data)
                simulation.oracle.record_result(self, entry, result)
            machine.index = entry.index
            outcome = self.proposals.pop((entry.index, entry.term), None)
            if outcome is not None:
                oracle = simulation.oracle
                oracle.acknowledged = max(oracle.acknowledged, entry.index)
                outcome(result, True)
        if simulation.tracing:
            simulation.trace("apply", self.id, (entries[0].index, machine.index))
        self._resolve_skipped_proposals()
        self.core.applied(machine.index)
        plan = simulation.plan
        if machine.index - self.disk.memory.snapshot.index >= plan.snapshot_entries:
            self._save_snapshot()
        if plan.durable_machine and self.random.random() < 0.3:
            self.saved_machine = (self.disk.storage_id, machine.index, machine.save())

    def _resolve_skipped_proposals(self) -> None:
        """Resolve the proposals whose log index was taken by another entry."""
        applied = self.machine.index
        for key in [each for each in self.proposals if each[0] <= applied]:
            skipped_by_snapshot = key[0] <= self.disk.memory.offset - 1
            self.proposals.pop(key)(None, not skipped_by_snapshot)

    def _complete_due_reads(self) -> None:
        applied = self.machine.index
        due = [each for each in self.due_reads if each[0] <= applied]
        if due:
            self.due_reads = [each for each in self.due_reads if each[0] > applied]
            for _, result, key in due:
                result(self.machine.machine.query(key), True)

    def _save_snapshot(self) -> None:
        if self.core.is_snapshot_in_use():
            return
        index = self.machine.index
        try:
            membership = self.core.membership_at(index)
        except MembershipError:
            return
        self.disk.save_snapshot(index, membership, self.machine.save())
        last = self.core.compactable(index - self.simulation.plan.retained_entries)
        self.disk.compact(max(last, self.disk.first_index() - 1))
        self.core.compacted()
        self.simulation.trace("snapshot", self.id, index)
