"""Clients of a simulated cluster."""

from __future__ import annotations

import contextlib
from random import Random
from typing import TYPE_CHECKING

from streambus_raft._types import Role
from streambus_raft.errors import RaftError
from streambus_raft.testing._linearizability import FOREVER, Operation
from streambus_raft.testing._machine import compare_command, write_command

if TYPE_CHECKING:
    from streambus_raft.testing._world import SimulatedNode, World

TIMEOUT_SECONDS = 4.0
"""How long a client waits before it records an operation's outcome as unknown and continues."""


def choose_node(simulation: World, random: Random) -> SimulatedNode | None:
    """Choose a random running node, usually a leader."""
    awake = [
        node
        for node in simulation.nodes.values()
        if node.up and node.paused_until <= simulation.kernel.now
    ]
    leaders = [node for node in awake if node.seen_role == Role.LEADER]
    if leaders and random.random() < 0.85:
        return random.choice(leaders)
    return random.choice(awake) if awake else None


class CommandClient:
    """Proposes commands of a program's own state machine, without waiting for results."""

    def __init__(self, simulation: World, number: int) -> None:
        self.simulation = simulation
        self.random = Random(f"{simulation.plan.seed}/client/{number}")

    def think(self) -> None:
        """Propose the next command after a pause."""
        delay = self.random.uniform(0.0, self.simulation.plan.think_max)
        self.simulation.kernel.after(delay, self._next)

    def _next(self) -> None:
        if self.simulation.healing:
            return
        node = choose_node(self.simulation, self.random)
        if node is not None:
            with contextlib.suppress(RaftError):
                node.propose_many([self.simulation.subject.make_command(self.random)])
        self.think()


class Client:
    """A simulated client that records its register reads, writes and compare-and-sets.

    It runs one operation at a time.
    """

    def __init__(self, simulation: World, number: int) -> None:
        self.simulation = simulation
        self.number = number
        self.random = Random(f"{simulation.plan.seed}/client/{number}")
        self.history: list[Operation] = []
        self.acknowledged: list[bytes] = []
        self._count = 0
        self._current = 0
        """The number of the operation in progress. A result of an earlier one is ignored."""
        self._in_flight: Operation | None = None

    @property
    def operations(self) -> list[Operation]:
        """All operations, including one in progress, whose outcome is unknown."""
        return self.history if self._in_flight is None else [*self.history, self._in_flight]

    def think(self) -> None:
        """Begin the next operation after a pause."""
        delay = self.random.uniform(0.0, self.simulation.plan.think_max)
        self.simulation.kernel.after(delay, self._next)

    def _next(self) -> None:
        if self.simulation.healing:
            return
        node = choose_node(self.simulation, self.random)
        if node is None:
            self.think()
            return
        random, plan = self.random, self.simulation.plan
        if random.random() < plan.burst:
            payloads = [b"filler %d" % number for number in range(random.randint(1, 40))]
            with contextlib.suppress(RaftError):
                node.propose_many(payloads)
        self._count += 1
        key = f"k{random.randrange(plan.keys)}"
        value = f"{self.number}.{self._count}"
        kind = random.choice(("read", "read", "write", "write", "cas"))
        expected = node.machine.machine.query(key) if kind == "cas" else None
        self._begin(node, Operation(self.number, key, kind, value, expected, None, 0.0, FOREVER))

    def _begin(self, node: SimulatedNode, operation: Operation) -> None:
        simulation = self.simulation
        number = self._current = self._count
        operation = self._in_flight = operation._replace(begin=simulation.kernel.now)
        data = b""

        def outcome(result: object, certain: bool) -> None:
            self._finish(number, operation, data, result, certain=certain)

        simulation.kernel.after(TIMEOUT_SECONDS, self._record_unknown_outcome, number, operation)
        simulation.trace("invoke", self.number, (node.id, operation))
        try:
            if operation.kind == "read":
                by_lease = simulation.plan.lease_reads and self.random.random() < 0.5
                if not (by_lease and node.read_by_lease(operation.key, outcome)):
                    node.read(operation.key, outcome)
                return
            if operation.kind == "write":
                data = write_command(operation.key, operation.value)
            else:
                data = compare_command(operation.key, operation.expected, operation.value)
            node.propose(data, outcome)
        except RaftError:
            if self._current == number:
                self._end()  # the operation was rejected, so it had no effect
                self.think()

    def _end(self) -> None:
        self._current = 0
        self._in_flight = None

    def _finish(
        self, number: int, operation: Operation, data: bytes, result: object, *, certain: bool
    ) -> None:
        if self._current != number:
            return
        if not certain:
            self._record_unknown_outcome(number, operation)
            return
        self._end()
        if operation.kind != "read" and result is None:
            self.think()  # the proposal was dropped, so it had no effect
            return
        now = self.simulation.kernel.now
        self.history.append(operation._replace(result=result, end=now))
        if data:
            self.acknowledged.append(data)
        self.simulation.trace("answer", self.number, (operation, result))
        self.think()

    def _record_unknown_outcome(self, number: int, operation: Operation) -> None:
        if self._current != number:
            return
        self._end()
        self.history.append(operation)
        self.simulation.trace("unknown", self.number, operation)
        self.think()
