"""Monotonic clocks that keep running while a test freezes the time.

freezegun replaces the functions of the ``time`` module, and every module attribute that refers to
one of them. A second instance of that module has its own function objects, which cost no more to
call. Timeouts use these; timestamps use the ordinary wall clock, and so follow the test.
"""

from __future__ import annotations

from importlib.machinery import BuiltinImporter, ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_time = BuiltinImporter.create_module(ModuleSpec("time", None))
assert _time is not None
BuiltinImporter.exec_module(_time)

monotonic: Callable[[], float] = _time.monotonic
perf_counter: Callable[[], float] = _time.perf_counter
