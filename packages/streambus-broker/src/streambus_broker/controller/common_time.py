"""The time that a majority of brokers agrees on, so that one wrong clock deletes nothing. Pure.

A broker cannot detect by itself that its clock was already wrong at startup. So every keepalive
carries its broker's time, and the response carries the median of all hosts' times. Time-based
retention uses the earlier of the local time and the median, and deletes nothing until the first
response has arrived.

Each reported time is stored as an offset from the local monotonic clock, so it keeps advancing
between keepalives. Network delay can only make a reported clock lag behind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.brokers import BrokerRecord

UNKNOWN_MS = -1
_TIE_MS = 60 * 60 * 1000


def clock_sources(brokers: Iterable[BrokerRecord]) -> set[int]:
    """One broker of each host, a live one if possible: the brokers of a host share its clock."""
    live_last = sorted(brokers, key=lambda each: not each.fenced)
    return set({each.host_id or each.broker_id: each.broker_id for each in live_last}.values())


class ClusterClock:
    """Tracks the median of the brokers' wall clocks.

    Wall-clock times are milliseconds since 1970. Monotonic times are seconds.
    """

    __slots__ = ("_median_offset_ms", "_offsets_ms")

    def __init__(self) -> None:
        self._offsets_ms: dict[int, int] = {}
        self._median_offset_ms: int | None = None

    # --- the controller ------------------------------------------------------------------------

    def observe(self, broker_id: int, reported_ms: int, now_s: float) -> None:
        """Record the wall-clock time that a broker reports; it may be this broker."""
        if reported_ms >= 0:
            self._offsets_ms[broker_id] = reported_ms - int(now_s * 1000)

    def median_ms(self, brokers: set[int], now_s: float) -> int:
        """Return the lower median of the brokers' clocks.

        The result is UNKNOWN_MS until a majority has reported. Even if half of the clocks run
        ahead, the result is not later than the true time. While a missing report could decide
        between the two middle clocks, the one closer to the previous median counts.
        """
        known = self._reported(brokers)
        if 2 * len(known) <= len(brokers):
            return UNKNOWN_MS
        lower, upper = known[(len(known) - 1) // 2], known[len(known) // 2]
        previous = self._median_offset_ms if len(known) < len(brokers) else None
        is_upper_closer = previous is not None and upper - previous < previous - lower
        return (upper if is_upper_closer else lower) + int(now_s * 1000)

    def is_tied(self, brokers: set[int]) -> bool:
        """Whether half of the reported clocks are over an hour behind the rest.

        The median may then be too far in the past to measure the age of new records from.
        """
        known = self._reported(brokers)
        return bool(known) and known[len(known) // 2] - known[(len(known) - 1) // 2] > _TIE_MS

    def _reported(self, brokers: set[int]) -> list[int]:
        return sorted(self._offsets_ms[each] for each in brokers if each in self._offsets_ms)

    def on_step_down(self) -> None:
        """Reset the controller's state when this broker steps down."""
        self._offsets_ms.clear()

    # --- every broker --------------------------------------------------------------------------

    def set_median(self, agreed_ms: int, now_s: float) -> None:
        """Record the agreed time from the controller, unless it is UNKNOWN_MS."""
        if agreed_ms >= 0:
            self._median_offset_ms = agreed_ms - int(now_s * 1000)

    def now_ms(self, now_s: float) -> int | None:
        """The cluster's median wall-clock time; None until the controller has reported it."""
        return (
            None if self._median_offset_ms is None else self._median_offset_ms + int(now_s * 1000)
        )

    def clamp_to_median(self, own_ms: int, now_s: float) -> int | None:
        """The earlier of the local and the cluster's median time; None without a median."""
        common_ms = self.now_ms(now_s)
        return None if common_ms is None else min(own_ms, common_ms)
