"""Tests for programs that use this package: a deterministic simulation of a whole cluster.

Start here: ``check_state_machine`` runs your own state machine on simulated clusters and finds the
mistakes that show only when nodes crash, restart and restore snapshots.
"""

from streambus_raft.testing._checking import StateMachineFaultError, check_state_machine
from streambus_raft.testing._disk import SimulatedDisk
from streambus_raft.testing._errors import BreachError, StuckError
from streambus_raft.testing._filesystem import PowerCut, SimulatedFileSystem
from streambus_raft.testing._kernel import Kernel
from streambus_raft.testing._linearizability import FOREVER, Operation, find_violation
from streambus_raft.testing._plan import Plan, plan_of
from streambus_raft.testing._simulation import Report, Simulation
from streambus_raft.testing._trace import TraceLine, format_message, format_trace

__all__ = [
    "FOREVER",
    "BreachError",
    "Kernel",
    "Operation",
    "Plan",
    "PowerCut",
    "Report",
    "SimulatedDisk",
    "SimulatedFileSystem",
    "Simulation",
    "StateMachineFaultError",
    "StuckError",
    "TraceLine",
    "check_state_machine",
    "find_violation",
    "format_message",
    "format_trace",
    "plan_of",
]
