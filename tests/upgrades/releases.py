"""Two releases in one simulation.

The earlier release is this one up to an earlier level. It bootstraps clusters and registers at that
level, and it fails on a command of any later one. ``test_mixed_releases`` runs the real
earlier wheels instead, as processes.
"""

from __future__ import annotations

import dataclasses
import weakref
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.controller.commands import LEVEL_MAX, LEVEL_MIN, decode_command, introduced_in
from streambus_broker.testing.loop import current_process
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.controller.commands import Command
    from streambus_broker.testing.loop import SimulatedProcess

EARLIER_LEVELS, NEW = range(LEVEL_MIN, LEVEL_MAX), LEVEL_MAX
_earlier = LEVEL_MIN
_HERE = f"__import__('sys').modules[{__name__!r}]"
_DIFFERENCES = (
    ("liveness.registration", "_bootstrap_command", "c.LEVEL_MAX", f"{_HERE}.level()"),
    ("liveness.registration", "Registration._register", "c.LEVEL_MAX", f"{_HERE}.level()"),
    ("quorum.metadata", "MetadataMachine._apply", "decode_command", f"{_HERE}.decode"),
)
upgraded: weakref.WeakSet[SimulatedProcess] = weakref.WeakSet()
"""The processes that run the new release."""
_unreadable: list[str] = []


def level() -> int:
    """Return the newest level of the calling process's release."""
    return NEW if current_process.get() in upgraded else _earlier


def decode(data: bytes) -> Command:
    """Decode a command as the calling process's release does."""
    command = decode_command(data)
    kind, written = type(command).__name__, len(msgpack.unpackb(data)) - 2
    used = {kind, *(f"{kind}.{each.name}" for each in dataclasses.fields(command)[:written])}
    unknown = {name for later in range(level() + 1, NEW + 1) for name in introduced_in(later)}
    if used & unknown:
        _unreadable.extend(used & unknown)
        raise ValueError("a later release wrote this command")
    return command


@contextmanager
def two_releases(earlier: int) -> Iterator[None]:
    """Have every broker run the release of level ``earlier``, unless it is in `upgraded`."""
    global _earlier
    _earlier = earlier
    _unreadable.clear()
    with ExitStack() as stack:
        for difference in _DIFFERENCES:
            stack.enter_context(injected(Mutant("earlier-release", *difference, effect="")))
        try:
            yield
        finally:
            assert not _unreadable, f"the earlier release cannot read {_unreadable[0]}"
