"""Checking a program's own state machine in the simulator."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_raft._arguments import check_implements
from streambus_raft._model.entry import EntryKind
from streambus_raft._server.state_machine import StateMachine
from streambus_raft.testing._plan import plan_of
from streambus_raft.testing._simulation import Simulation
from streambus_raft.testing._subject import Subject, snapshot_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from random import Random

M = TypeVar("M", bound=StateMachine)


class StateMachineFaultError(AssertionError):
    """The state machine under test broke a rule; the message says which, and where.

    Attributes:
        seed: Pass ``seeds=[seed]`` to reproduce the failure.
        commands: The committed commands in the order of the log, up to the fault. Apply them to one
            state machine to debug the fault without a cluster.
    """

    def __init__(self, seed: int, commands: list[bytes], problem: str) -> None:
        self.seed = seed
        self.commands = commands
        super().__init__(f"seed {seed}, after {len(commands)} commands: {problem}")


def check_state_machine(
    make_machine: Callable[[], M],
    make_command: Callable[[Random], bytes],
    *,
    invariant: Callable[[M], object] = lambda _: None,
    state: Callable[[M], object] = snapshot_bytes,
    seeds: Iterable[int] = range(50),
) -> int:
    """Run a state machine on simulated clusters that crash, restart, and restore snapshots.

    Each seed simulates one cluster in virtual time, with different injected faults. Four rules are
    checked:

    - Every node gives the same results.
    - A restored state machine behaves like the original.
    - A snapshot does not change with later commands.
    - Your invariant holds. All nodes live in one process, so differences between processes, such as
      the order of a set of strings, are not found.

    Args:
        make_machine: Makes an empty state machine; your class, usually.
        make_command: Generates a command, using only the random generator that it is given.
        invariant: Raises if a state machine's state is wrong; called after each command.
        state: Returns a value that is equal for equal states. Pass it if your snapshots may
            encode one state in several ways.
        seeds: Random seeds. Each runs one simulation, which takes up to 0.1 s of CPU time.

    Returns:
        How many commands were committed in total.

    Raises:
        StateMachineFaultError: a rule was broken.
        ConfigError: the state machine lacks a method of ``StateMachine``.
    """
    check_implements("the result of make_machine", make_machine(), StateMachine)
    subject = Subject(make_machine, make_command, invariant, state)
    committed = 0
    for seed in seeds:
        plan = replace(
            plan_of(seed), seconds=10.0, think_max=0.3, burst=0.0, snapshot_entries=5 + seed % 20
        )
        simulation = Simulation(plan, subject=subject)
        try:
            simulation.run()
        except Exception as exc:
            raise StateMachineFaultError(seed, _commands(simulation), str(exc)) from exc
        committed += len(_commands(simulation))
    return committed


def _commands(simulation: Simulation) -> list[Any]:
    return [each.data for each in simulation.oracle.committed if each.kind == EntryKind.COMMAND]
