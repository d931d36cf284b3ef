"""Tracks what a client has long been waiting for, and why, for the log and ``health``. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

REPORT_AFTER_S = 1.0
_REPEAT_FACTOR = 5.0
"""The growth factor of the times at which a continuing wait is logged: 5 s, 25 s, and so on."""


class Waiting(NamedTuple):
    """Something that a client waits for.

    Attributes:
        what: the awaited resource, such as ``a broker`` or ``orders[0]``.
        reason: why the last attempt failed.
        since_s: how long the client has been waiting, in seconds.
    """

    what: str
    reason: str
    since_s: float


class _Wait:
    __slots__ = ("began", "reason", "report_at")

    def __init__(self, began: float) -> None:
        self.began = began
        self.report_at = began + REPORT_AFTER_S
        self.reason = ""


class WaitTracker:
    """Tracks and logs a client's long waits.

    Args:
        clock: returns the monotonic time, in seconds.
        warn: logs a warning.
    """

    def __init__(self, clock: Callable[[], float], warn: Callable[[str], None]) -> None:
        self.clock = clock
        self._warn = warn
        self._waits: dict[str, _Wait] = {}

    def __bool__(self) -> bool:
        """Whether any wait is recorded."""
        return bool(self._waits)

    def record(self, what: str, reason: object, began: float | None = None) -> None:
        """Record a failed attempt or an overdue response for which the client keeps waiting.

        Args:
            what: the awaited resource, as in ``Waiting``. Calls with the same text update the same
                entry.
            reason: the failure.
            began: when the first attempt began; now by default.
        """
        now = self.clock()
        wait = self._waits.get(what)
        if wait is None:
            wait = self._waits[what] = _Wait(now if began is None else began)
        wait.reason = str(reason)
        if now >= wait.report_at:
            lasted_s = now - wait.began
            wait.report_at = wait.began + lasted_s * _REPEAT_FACTOR
            self._warn(f"waiting for {what} for {lasted_s:.1f} s: {wait.reason}")

    def finish(self, what: str) -> None:
        """Remove a wait that has completed or was abandoned."""
        self._waits.pop(what, None)

    def all(self) -> tuple[Waiting, ...]:
        """All current waits, the longest first."""
        now = self.clock()
        waits = sorted(self._waits.copy().items(), key=lambda item: item[1].began)
        return tuple(Waiting(what, wait.reason, now - wait.began) for what, wait in waits)
