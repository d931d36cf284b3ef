"""Decides which part of a log is past its topic's retention. Pure.

Retention uses the running maximum of timestamps. So a batch with an old timestamp is not deleted
from the middle of the log. A batch with a timestamp in the future delays the deletion of later
batches, but not of earlier batches. A clock that jumps forward by more than the allowed step
deletes nothing: see `RetentionClock`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog

CLOCK_STEP_MS_MAX = 10 * 60 * 1000
"""The largest drift between wall clock and monotonic clock that does not count as a jump."""


class Expiry(NamedTuple):
    """The time and size bounds for deleting a log's oldest batches.

    A batch is deleted if either bound covers it. A bound of None does not apply.

    Attributes:
        before_timestamp_ms: Delete batches whose running maximum timestamp is lower.
        excess_bytes: Delete batches up to this total size.
    """

    before_timestamp_ms: int | None
    excess_bytes: int | None


def find_expired(log: PartitionLog, now_ms: int | None) -> Expiry | None:
    """Find the part of ``log`` that has expired at ``now_ms``; None if there is none.

    If ``now_ms`` is None, only retention by size applies. A log that is being imported never
    expires: it deletes only the records that its source has deleted.
    """
    settings = log.settings
    if settings.importing:
        return None
    if log.local_start_offset >= log.high_watermark or "delete" not in settings.cleanup_policy:
        return None
    before_timestamp_ms = excess_bytes = None
    if settings.retention_ms >= 0 and now_ms is not None:
        before_timestamp_ms = now_ms - settings.retention_ms
    if 0 <= settings.retention_bytes < log.size_bytes:
        excess_bytes = log.size_bytes - settings.retention_bytes
    if before_timestamp_ms is None and excess_bytes is None:
        return None
    return Expiry(before_timestamp_ms, excess_bytes)


class RetentionClock:
    """The clock for retention, protected against jumps of the wall clock.

    This clock follows the wall clock as long as the wall clock and the monotonic clock advance
    together. If the wall clock jumps forward, this clock ignores the jump and advances with the
    monotonic clock. If the wall clock jumps back, this clock follows it until the wall clock is
    corrected, because an earlier time deletes nothing early.

    The wall-clock reading at startup is provisional until a majority of brokers confirms it, or
    confirms a corrected wall clock instead. Otherwise a later jump to the same wrong time would be
    trusted.

    Args:
        wall_ms: The wall clock's reading, which cannot be verified at the start.
        monotonic_ms: The monotonic clock's reading.
    """

    __slots__ = ("_is_confirmed", "_monotonic_ms", "_wall_ms")

    def __init__(self, wall_ms: int, monotonic_ms: int) -> None:
        self._wall_ms = wall_ms
        self._monotonic_ms = monotonic_ms
        self._is_confirmed = False

    def now_ms(self, wall_ms: int, monotonic_ms: int, agreed_ms: int | None = None) -> int:
        """Return the current time for retention decisions.

        It is derived from the wall clock, the monotonic clock and, if known, the time that a
        majority of brokers agrees on.
        """
        expected_ms = self._wall_ms + (monotonic_ms - self._monotonic_ms)
        if not self._is_confirmed and agreed_ms is not None:
            if abs(expected_ms - agreed_ms) <= CLOCK_STEP_MS_MAX:
                self._is_confirmed = True
            elif abs(wall_ms - agreed_ms) <= CLOCK_STEP_MS_MAX:
                self._is_confirmed, expected_ms = True, wall_ms
        if abs(wall_ms - expected_ms) > CLOCK_STEP_MS_MAX:
            return min(wall_ms, expected_ms)
        self._wall_ms, self._monotonic_ms = wall_ms, monotonic_ms
        return wall_ms
