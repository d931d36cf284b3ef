"""The contract between a supervisor and its child processes.

Rules:
    1. A child leads a process group, which is killed whenever the child ends.
    2. A hung child writes the stacks of its threads to stderr, is killed, and is replaced.
    3. Time in which the supervisor did not run, as on a suspended host, counts against no child.
    4. The supervisor reaps the orphans that it inherits as process 1 of a container.
    5. A child ends when its supervisor has died.

Each supervisor decides what counts as hung, and when it starts a replacement.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING

from streambus_client.runtime.system import (
    abort_process,
    die_if_orphaned,
    die_with_parent,
    keep_exit_codes,
    kill_group,
    open_lifeline,
    prepare_child,
    reap_orphans,
)

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "STACK_DUMP_S",
    "ProcessGroup",
    "SupervisorClock",
    "die_if_orphaned",
    "die_with_parent",
    "keep_exit_codes",
    "open_lifeline",
    "prepare_child",
    "reap_orphans",
]

STACK_DUMP_S = 2.0
"""The time between `ProcessGroup.abort` and the kill, in case the child ignores the signal."""
_STEP_S_MAX = 1.0


class ProcessGroup:
    """A child that was started with ``process_group=0``, and its subprocesses."""

    def __init__(self, pid: int, lifeline: int | None = None) -> None:
        self._pid = pid
        self._lifeline = lifeline  # names the group on Windows
        self._is_killed = False

    def abort(self) -> None:
        """Make even a stopped child print its stacks and die, without a core file."""
        if not self._is_killed:
            abort_process(self._pid, self._lifeline)

    def kill(self) -> None:
        """Kill the group. Later calls do nothing, because its id may be reused."""
        if not self._is_killed:
            kill_group(self._pid, self._lifeline)
            self._is_killed = True


class SupervisorClock:
    """Counts the seconds in which the supervisor runs. One thread must `read` it every second.

    Attributes:
        latest_s: The latest reading, for other threads.
    """

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self.latest_s = 0.0
        self._clock = clock
        self._read_at = clock()

    def read(self) -> float:
        """Advance the clock, and return its time."""
        before, self._read_at = self._read_at, self._clock()
        self.latest_s += min(self._read_at - before, _STEP_S_MAX)
        return self.latest_s
