"""Write stalls: throttling of writers while flush and compaction lag behind.

Level 0 is the buffer between writers and compaction: flushes increase its overlap depth, and merges
reduce it. At `level0_slow`, writes are rate-limited. The limit halves `HALVINGS` times between that
depth and `level0_stop`, so a sustained load settles at the speed of compaction without long pauses.
If throttling is not enough, writes stop at `level0_stop`.

Each write waits out the delay incurred by the previous write. Delays shorter than
`SLEEP_SECONDS_MIN` accumulate until they are worth a sleep.
"""

from __future__ import annotations

import math
from enum import IntEnum
from typing import TYPE_CHECKING

from streambus_storage._compaction.picker import max_overlap
from streambus_storage._options import TIERED
from streambus_storage._tiered.picker import backlog
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from streambus_storage._manifest.version import Version
    from streambus_storage._options import Options
    from streambus_storage._read.view import TreeState

BYTES_PER_SECOND_MAX = 64 << 20
"""The write rate limit at `level0_slow`. It is near one writer's top speed, for a smooth onset."""

HALVINGS = 10
"""How often the write rate limit halves from `level0_slow` to `level0_stop` (down to 64 KiB/s)."""

SLEEP_SECONDS_MIN = 0.001
"""The minimum sleep; each sleep overshoots by about 60 µs."""

WAIT_SECONDS_MAX = 1.0
"""The maximum delay of a throttled write, regardless of the previous write's size."""

WRITE_OVERHEAD_BYTES = 64
"""Per-write overhead in the block, index and filter, in addition to the key and value."""


class Pressure(IntEnum):
    """How far flush and compaction are behind the writers."""

    NONE = 0
    SLOW = 1
    STOP = 2


class WriteLimit(NamedTuple):
    """The limit that currently applies to writers.

    Attributes:
        pressure: Whether writes are throttled or stopped.
        bytes_per_second: The combined rate limit of all writers; infinite unless `SLOW`.
    """

    pressure: Pressure
    bytes_per_second: float


UNLIMITED = WriteLimit(Pressure.NONE, math.inf)
STOPPED = WriteLimit(Pressure.STOP, math.inf)


def is_overfull(state: TreeState | None, options: Options) -> bool:
    """Whether the memtable has reached twice its limit because the next segment is not ready."""
    return state is not None and state.active.bytes >= 2 * options.memtable_bytes


def is_flush_behind(state: TreeState | None, options: Options) -> bool:
    """Whether unflushed writes exceed one and a half memtables."""
    if state is None:
        return False
    return 2 * sum(each.bytes for each in state.memtables) > 3 * options.memtable_bytes


def compute_write_limit(state: TreeState | None, options: Options, *, prepared: bool) -> WriteLimit:
    """Compute the write limit from the flush and compaction backlog.

    Args:
        state: The tree's current state; None if the tree is closed.
        options: The tree's options.
        prepared: Whether the next WAL segment is ready.
    """
    if state is None:
        return UNLIMITED
    if len(state.frozen) > options.memtables_max:
        return STOPPED
    if not prepared and is_overfull(state, options):
        return STOPPED
    if options.automatic_compaction:
        deepest = _backlog(state.tables.version, options)
        if deepest >= options.level0_stop:
            return STOPPED
        if deepest >= options.level0_slow:
            # Each frozen memtable will add a table on top of level 0.
            above = deepest + len(state.frozen) - options.level0_slow
            share = min(1.0, above / (options.level0_stop - options.level0_slow))
            return WriteLimit(Pressure.SLOW, BYTES_PER_SECOND_MAX / 2 ** (HALVINGS * share))
    return UNLIMITED


def _backlog(version: Version, options: Options) -> int:
    """Return the overlap depth of level 0, or its equivalent for a tiered tree.

    The result may be approximate while it is below `Options.level0_slow`.
    """
    if options.compaction_style == TIERED:
        return backlog(version, options)
    return max_overlap(version.levels[0])[0] if len(version.levels[0]) >= options.level0_slow else 0


class WriteThrottle:
    """Tracks the delay owed by recent writes. Lock-free, so a concurrent write may go uncounted."""

    __slots__ = ("_next_write_at",)

    def __init__(self) -> None:
        self._next_write_at = 0.0  # when the accumulated delay ends

    def delay_seconds(self, now: float) -> float:
        """Return the delay before the next write, or 0 if the write may proceed."""
        left = self._next_write_at - now
        return min(left, WAIT_SECONDS_MAX) if left >= SLEEP_SECONDS_MIN else 0.0

    def charge(self, size: int, limit: WriteLimit, now: float) -> None:
        """Charge a write of ``size`` bytes, admitted at time ``now``, against the rate limit."""
        seconds = (size + WRITE_OVERHEAD_BYTES) / limit.bytes_per_second
        self._next_write_at = min(max(self._next_write_at, now) + seconds, now + WAIT_SECONDS_MAX)
