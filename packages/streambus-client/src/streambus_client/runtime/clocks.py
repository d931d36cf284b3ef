"""Monotonic clocks that keep running while a test freezes the time.

freezegun replaces the functions of the ``time`` module, and every module attribute that refers to
one of them. A second instance of that module has its own function objects, which cost no more to
call. Timeouts use these; timestamps use the ordinary wall clock, and so follow the test.
time-machine changes only the wall clock, in all instances.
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
