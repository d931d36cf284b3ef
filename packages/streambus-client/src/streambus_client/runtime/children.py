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

import faulthandler
import os
import select
import signal
import sys
import threading
from contextlib import contextmanager, suppress
from time import monotonic
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator

STACK_DUMP_S = 2.0
"""The time between `ProcessGroup.abort` and the kill, in case the child ignores the signal."""
_STEP_S_MAX = 1.0


# --- The supervisor -------------------------------------------------------------------------------


class ProcessGroup:
    """A child that was started with ``process_group=0``, and its subprocesses."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._is_killed = False

    def abort(self) -> None:
        """Make even a stopped child print its stacks and die, without a core file."""
        if not self._is_killed:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGVTALRM)
                os.kill(self._pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill the group. Later calls do nothing, because its id may be reused."""
        if not self._is_killed:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._pid, signal.SIGKILL)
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


def keep_exit_codes() -> None:
    """Undo a launcher's ignoring of SIGCHLD, under which every subprocess seems to succeed."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def reap_orphans(child_pids: Container[int | None]) -> None:
    """Reap ended processes, except the children, whose exit codes the supervisor needs."""
    if sys.platform == "linux":
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        with suppress(ChildProcessError):
            while (ended := os.waitid(os.P_ALL, 0, flags)) and ended.si_pid not in child_pids:
                os.waitpid(ended.si_pid, 0)


@contextmanager
def open_lifeline() -> Iterator[int]:
    """Yield the descriptor that a child needs for `die_with_parent`, for that child's life."""
    theirs, ours = os.pipe()
    try:
        yield theirs
    finally:
        os.close(theirs)
        os.close(ours)


# --- The child ------------------------------------------------------------------------------------


def prepare_child() -> None:
    """Print the stacks on a crash or on `ProcessGroup.abort`, even while a thread holds the GIL."""
    for number in (signal.SIGTTIN, signal.SIGTTOU):  # a terminal would stop this background group
        signal.signal(number, signal.SIG_IGN)
    faulthandler.enable(2)
    faulthandler.register(signal.SIGVTALRM, 2, chain=True)


def die_with_parent(lifeline_fd: int) -> None:
    """Kill this process group when the parent's end of a pipe closes.

    Linux sends the signal itself, so code that holds the GIL cannot delay it. Unlike
    ``PR_SET_PDEATHSIG``, this also ends the subprocesses.
    """
    import fcntl  # not on Windows

    def kill_if_closed(timeout_ms: int | None) -> None:
        poll = select.poll()
        poll.register(lifeline_fd, select.POLLIN)
        if poll.poll(timeout_ms):
            os.killpg(0, signal.SIGKILL)

    os.set_inheritable(lifeline_fd, False)
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline_fd, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lifeline_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline_fd, fcntl.F_SETFL, os.O_ASYNC)
        kill_if_closed(0)
    else:
        threading.Thread(target=kill_if_closed, args=(None,), daemon=True).start()
