"""A whole cluster in one process and virtual time, with faults, clients and an oracle.

    report = Simulation(plan_of(seed)).run()     # raises BreachError or StuckError

A seed gives the same events in the same order on every machine.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._model.membership import Change, ChangeKind
from streambus_raft._types import NodeId
from streambus_raft.errors import RaftError
from streambus_raft.testing._clients import Client, CommandClient
from streambus_raft.testing._errors import BreachError, StuckError
from streambus_raft.testing._faults import Faults
from streambus_raft.testing._linearizability import find_violation
from streambus_raft.testing._machine import REGISTERS, write_command
from streambus_raft.testing._world import SimulatedNode, World

if TYPE_CHECKING:
    from streambus_raft._types import Index
    from streambus_raft.testing._plan import Plan
    from streambus_raft.testing._subject import Subject

HEAL_SECONDS = 120.0
"""How long a cluster may make no progress after the last fault."""
CATCH_UP_SECONDS = 30.0
"""How long a new member may take to catch up under steady writes; it needs about a second."""
_DELAY_SECONDS = 0.005
_SNAPSHOT_CHUNKS = 40


class Report(NamedTuple):
    """Statistics of a successful simulation."""

    seed: int
    seconds: float
    """Simulated time."""
    events: int
    messages: int
    operations: int
    committed: int
    terms: int
    faults: dict[str, int]


class Simulation(World):
    """A single-use simulation run.

    Args:
        plan: the parameters, such as ``plan_of(seed)``.
        tracing: whether to record every event in ``lines``.
        subject: the state machine to run. By default it is a set of registers, whose history
            must be linearizable, too.
    """

    def __init__(self, plan: Plan, *, tracing: bool = False, subject: Subject = REGISTERS) -> None:
        super().__init__(plan, subject, tracing=tracing)
        self.clients: list[Client] = []
        self.proposers: list[CommandClient] = []
        for number in range(1, plan.clients + 1):
            if subject is REGISTERS:
                self.clients.append(Client(self, number))
            else:
                self.proposers.append(CommandClient(self, number))
        self.faults = Faults(self)

    def run(self) -> Report:
        """Run with faults for the planned time, then without, until all nodes agree.

        Raises:
            BreachError: a rule was broken.
            StuckError: the cluster did not converge after the last fault, or a new member did not
                catch up afterwards.
        """
        for node in list(self.nodes.values()):
            node.start()
        for client in self.clients:
            client.think()
        for proposer in self.proposers:
            proposer.think()
        self.kernel.after(2.0, self.faults.begin)
        self.kernel.run_until(self.plan.seconds)
        self.healing = True
        self.loss = 0.0
        self.trace("fault", 0, "everything heals")
        self.faults.finish()
        self._converge()
        self._check_outcome()
        if self.subject is REGISTERS:
            self._check_catch_up()
        return Report(
            seed=self.plan.seed,
            seconds=self.kernel.now,
            events=self.kernel.events,
            messages=self.messages,
            operations=sum(len(client.history) for client in self.clients),
            committed=len(self.oracle.committed),
            terms=max(self.oracle.leaders, default=0),
            faults=dict(self.faults.counts),
        )

    def _converge(self) -> None:
        """Wait until all nodes agree, as long as they make progress.

        A fixed limit would be wrong: with two entries in each append and a slow network, hundreds
        of entries take minutes. Progress means that a node applies an entry that existed when the
        faults ended. Entries of new terms do not count, so endless elections are no progress.
        """
        deadline = self.kernel.now + HEAL_SECONDS
        goal = max(node.core._node.log.last for node in self.nodes.values())
        caught_up = self._count_applied(goal)
        marker = self.subject.make_command(self.random)
        marker_index = 0
        while self.kernel.now < deadline:
            self.kernel.run_until(self.kernel.now + 0.5)
            if self._count_applied(goal) > caught_up:
                caught_up = self._count_applied(goal)
                deadline = self.kernel.now + HEAL_SECONDS
            leader = self.faults.leader()
            if leader is None or self.oracle.wiped:
                continue
            status = leader.core.status()
            if status.membership_pending or status.transfer_target:
                continue
            if not marker_index or marker_index > status.last:
                try:
                    leader.propose_many([marker])
                    marker_index = leader.core.status().last
                except RaftError:
                    pass
                continue
            if status.commit >= marker_index and self._all_agree(leader):
                return
        statuses = "\n".join(f"  {node.core.status()}" for node in self.nodes.values() if node.up)
        raise StuckError(f"not converged, and no progress for {HEAL_SECONDS} s:\n{statuses}")

    def _count_applied(self, goal: Index) -> int:
        """Count the entries up to ``goal`` that are applied, summed over all nodes."""
        return sum(min(node.machine.index, goal) for node in self.nodes.values())

    def _all_agree(self, leader: SimulatedNode) -> bool:
        """Whether every member has applied the leader's whole log."""
        status = leader.core.status()
        if status.commit != status.last:
            return False
        return all(
            self.nodes[member].machine.index == status.commit
            for member in status.membership.members()
        )

    def _check_catch_up(self) -> None:
        """Add a learner under steady writes, with several snapshots due during one transfer.

        A command arrives every three round trips, so even the smallest window outpaces the writes.
        """
        plan = self.plan
        self.plan = replace(
            plan,
            delay_min=_DELAY_SECONDS,
            delay_max=_DELAY_SECONDS,
            straggler=0.0,
            snapshot_entries=3,
            retained_entries=0,
        )
        new = NodeId(max(self.nodes) + 1)
        self.ensure_node(new)
        for node in self.nodes.values():
            node.sync_max = 0.0
        padding = bytes(_SNAPSHOT_CHUNKS * plan.snapshot_chunk_bytes)
        deadline = self.kernel.now + CATCH_UP_SECONDS
        while self.kernel.now < deadline:
            self.kernel.run_until(self.kernel.now + 6 * _DELAY_SECONDS)
            leader = self.faults.leader()
            if leader is None:
                continue
            if self.nodes[new].machine.index >= leader.machine.index:
                self.plan = plan
                return
            with suppress(RaftError):
                if leader.disk.snapshot().size_bytes < len(padding):
                    leader.propose_many([write_command("padding", padding)])
                elif new not in leader.core.membership().learners:
                    leader.act(lambda c: c.propose_membership([Change(ChangeKind.LEARNER, new)]))
                else:
                    leader.propose_many([b"filler"])
        raise StuckError(f"a new member did not catch up: {self.nodes[new].core.status()}")

    def _check_outcome(self) -> None:
        leader = self.faults.leader()
        assert leader is not None
        expected = leader.machine.state()
        for member in leader.core.status().membership.members():
            if self.nodes[member].machine.state() != expected:
                raise BreachError(f"nodes {leader.id} and {member} end in different states")
        if leader.core.status().uncommitted_bytes:
            raise BreachError("uncommitted bytes are left over")
        present = {entry.data for entry in self.oracle.committed}
        for client in self.clients:
            for data in client.acknowledged:
                if data not in present:
                    raise BreachError(f"acknowledged and lost: {data!r}")
        violation = find_violation(
            operation for client in self.clients for operation in client.operations
        )
        if violation is not None:
            listing = "\n".join(f"  {operation}" for operation in violation)
            raise BreachError(f"this history is not linearizable:\n{listing}")
