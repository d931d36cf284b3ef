"""Clocks for a broker inside a test that mocks the time with freezegun or time-machine.

freezegun replaces the functions of the ``time`` module, and every module attribute that refers to
one of them. Durations are therefore measured with a second instance of that module. time-machine
changes only the wall clock, in all instances.
"""

from __future__ import annotations

import sys
import time
from importlib.machinery import BuiltinImporter, ModuleSpec
from types import BuiltinFunctionType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_time = BuiltinImporter.create_module(ModuleSpec("time", None))
assert _time is not None
BuiltinImporter.exec_module(_time)

monotonic: Callable[[], float] = _time.monotonic
perf_counter: Callable[[], float] = _time.perf_counter
perf_counter_ns: Callable[[], int] = _time.perf_counter_ns
_time_ns: Callable[[], int] = _time.time_ns


def unmocked_ms() -> int | None:
    """The real time in milliseconds since 1970 while the wall clock is mocked; otherwise None."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    if hatch is not None and hatch.is_travelling():
        try:
            return int(hatch.time.time_ns()) // 1_000_000
        except ValueError:  # another thread has just ended the travel
            return None
    return None if isinstance(time.time_ns, BuiltinFunctionType) else _time_ns() // 1_000_000


class TickingClock:
    """Follows a wall clock, and advances by itself while that is frozen, so that backoffs end."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._last = -1, 0.0  # a reading, and the monotonic time of its first occurrence

    def now_ms(self) -> int:
        """The time in milliseconds since 1970. Safe from any thread."""
        (last_ms, since_s), now_s, read_ms = self._last, monotonic(), self._clock_ms()
        if read_ms == last_ms:
            return read_ms + int((now_s - since_s) * 1000)
        self._last = read_ms, monotonic()
        return read_ms
