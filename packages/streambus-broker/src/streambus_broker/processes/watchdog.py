"""Decides whether a broker process hangs.

An unanswered call is not enough, because a busy or recovering process may block its event loop.
So the supervisor also asks the kernel what the process's threads are doing.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple

_BUSY_TIMEOUTS = 30
"""After this many timeouts, an event loop that works without answering is in an endless loop."""
_WORKING = frozenset("RD")
"""The states of a thread that runs, waits for a CPU, or waits for a disk."""
_STOPPED = "T"


class Activity(NamedTuple):
    """The kernel's view of a process: its CPU time, and its threads' states as in proc(5)."""

    cpu_ticks: int
    states: frozenset[str]


class Silence:
    """The time for which a process has left a call unanswered. Pure.

    Args:
        timeout_s: For how long the process may be blocked meanwhile.
        now_s: When the call began.
    """

    def __init__(self, timeout_s: float, now_s: float) -> None:
        self._timeout_s = timeout_s
        self._checked_s = now_s
        self._blocked_s = self._serving_s = 0.0
        self._previous: Activity | None = None

    def is_hung(self, now_s: float, activity: Activity | None, *, is_listening: bool) -> bool:
        """Add an observation. A process that is still starting hangs only if it is stopped."""
        step_s, self._checked_s = now_s - self._checked_s, now_s
        if activity and activity == self._previous and not activity.states & _WORKING:
            self._blocked_s += step_s if is_listening or _STOPPED in activity.states else 0
        self._serving_s += step_s if is_listening else 0
        self._previous = activity
        return max(self._blocked_s, self._serving_s / _BUSY_TIMEOUTS) >= self._timeout_s


def read_activity(pid: int) -> Activity | None:
    """Observe a process and its subprocesses, for which it may be waiting; None without Linux."""
    pids, ticks, states = [str(pid)], 0, set()
    for each in pids:
        with suppress(OSError):  # it has ended
            ticks += sum(map(int, _fields(f"/proc/{each}/stat")[11:13]))
            for thread in os.listdir(f"/proc/{each}/task"):
                with suppress(OSError):
                    states.update(_fields(f"/proc/{each}/task/{thread}/stat")[:1])
                    pids += _fields(f"/proc/{each}/task/{thread}/children")
    return Activity(ticks, frozenset(states)) if states else None


def _fields(path: str) -> list[str]:
    with open(path, "rb") as file:
        return file.read().rpartition(b")")[2].decode().split()
