"""The broker's time of day, such that one wrong clock deletes nothing. Its clocks are injected.

The time is a range. Code stamps data with `ClusterClock.latest_ms`, and expires data by
`ClusterClock.earliest_ms`, so doubt only keeps data for longer. Due times use
`ClusterClock.now_ms`, the median of the hosts' wall clocks, which follows a jump at once. Timeouts,
sessions and leases use the monotonic clock instead.

1. The monotonic clock reveals a jump of the wall clock. The broker's range then includes the times
   with and without the jump, until the jump is undone, is confirmed by other hosts, or has lasted.
2. Each keepalive carries that range, and its response the range that a majority of hosts supports.
   Without such a majority, as between two hosts, the range includes both sides.

Ranges are kept as offsets from the monotonic clock, so they advance between keepalives. Network
delay can only make a reported clock lag behind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.clock_steps import TOLERANCE_MS, ClockSteps
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from streambus_broker.controller.brokers import BrokerRecord

UNKNOWN_MS = -1
SETTLE_MS_MIN, SETTLE_MS_MAX = 5 * 60_000, 60 * 60_000
"""A jump is adopted once it has lasted for its own size, within these limits."""
_DOWNTIME_MS_MAX = 30 * 60_000
"""A longer gap between two runs may be a jump."""
_SKEW_MS = 2 * TOLERANCE_MS
_SLEW_RATIO_MAX = 0.1  # NTP daemons also correct a clock by changing its rate
_CACHE_MS = 100


class TimeRange(NamedTuple):
    """The plausible times at one moment.

    Attributes:
        time_ms: The best estimate: the wall clock, or the median of several.
        earliest_ms: The earliest plausible time.
        latest_ms: The latest plausible time.
        is_confirmed: Whether several hosts support the range.
    """

    time_ms: int
    earliest_ms: int
    latest_ms: int
    is_confirmed: bool = False

    @property
    def width_ms(self) -> int:
        """The distance between the earliest and the latest time."""
        return self.latest_ms - self.earliest_ms

    def shifted(self, by_ms: int) -> TimeRange:
        """This range, ``by_ms`` later."""
        time_ms, earliest_ms, latest_ms, is_confirmed = self
        return TimeRange(time_ms + by_ms, earliest_ms + by_ms, latest_ms + by_ms, is_confirmed)

    def is_near(self, time_ms: int) -> bool:
        """Whether a time agrees with any time in this range."""
        return self.earliest_ms - TOLERANCE_MS <= time_ms <= self.latest_ms + TOLERANCE_MS


NO_TIME = TimeRange(UNKNOWN_MS, UNKNOWN_MS, UNKNOWN_MS)


def clock_sources(brokers: Iterable[BrokerRecord]) -> list[list[int]]:
    """The brokers of each host, which share its clock; only the live ones if it has any."""
    hosts: dict[str | int, list[BrokerRecord]] = {}
    for each in brokers:
        hosts.setdefault(each.host_id or each.broker_id, []).append(each)
    return [
        [each.broker_id for each in host if not each.fenced] or [each.broker_id for each in host]
        for host in hosts.values()
    ]


def agree(hosts: Sequence[TimeRange], previous: TimeRange | None) -> TimeRange:
    """Combine the hosts' ranges into one that includes the true time, even if one host is wrong.

    If the hosts are split in halves, a confirmed ``previous`` result decides between them.
    """
    lower, upper = (len(hosts) - 1) // 2, len(hosts) // 2
    first_ms = sorted(each.earliest_ms for each in hosts)[upper]
    last_ms = sorted(each.latest_ms for each in hosts)[lower]
    gap_ms = first_ms - last_ms  # positive if no time is in a majority of the ranges
    # After a small gap, `previous` may have followed a clock that is drifting away.
    if gap_ms > _SKEW_MS and previous is not None and previous.is_confirmed:
        near = [each for each in (first_ms, last_ms) if previous.is_near(each)]
        if len(near) == 1:
            return TimeRange(near[0], near[0], near[0], is_confirmed=True)
    earliest_ms, latest_ms = sorted((first_ms, last_ms))
    time_ms = min(max(sorted(each.time_ms for each in hosts)[lower], earliest_ms), latest_ms)
    return TimeRange(time_ms, earliest_ms, latest_ms, len(hosts) > 1 and gap_ms <= TOLERANCE_MS)


def _union(ranges: Sequence[TimeRange]) -> TimeRange:
    """Cover the ranges of one host's processes, since a new process has missed earlier jumps."""
    if len(ranges) == 1:
        return ranges[0]
    return TimeRange(
        ranges[0].time_ms,
        min(each.earliest_ms for each in ranges),
        max(each.latest_ms for each in ranges),
    )


class ClusterClock:
    """One broker's view of the time, in milliseconds since 1970.

    Args:
        wall_ms: The wall clock.
        steady_s: The monotonic clock.
        unmocked_ms: Returns the real time while a test mocks the wall clock, and otherwise None.
        is_only_host: Returns whether all brokers share this wall clock.

    Attributes:
        steps: The steps of `now_ms`, up to the last reading of the time.
    """

    def __init__(
        self,
        wall_ms: Callable[[], int],
        steady_s: Callable[[], float],
        unmocked_ms: Callable[[], int | None] = lambda: None,
        is_only_host: Callable[[], bool] = lambda: False,
    ) -> None:
        self.steps = ClockSteps()
        self._is_only_host = is_only_host
        self._wall_ms = wall_ms
        self._steady_s = steady_s
        self._unmocked_ms = unmocked_ms
        self._read_at_ms = self._steady_ms()
        self._jumped_at_ms = self._held_until_ms = self._read_at_ms
        self._wall_offset_ms = (unmocked_ms() or wall_ms()) - self._read_at_ms
        self._jump_ms = 0  # the sum of the jumps that are not adopted yet
        self._doubted_ms = self._lasted_ms = self._stored_ms = 0  # see `resume_from`
        self._agreed: TimeRange | None = None
        self._reports: dict[int, TimeRange] = {}
        self._cached: tuple[int, TimeRange] | None = None  # a wall-clock time, and the range then

    # --- decisions -----------------------------------------------------------------------------

    def latest_ms(self) -> int:
        """The latest plausible time: the stamp for anything that expires by its age."""
        age_ms, then = self._recent()
        return then.latest_ms + age_ms

    def earliest_ms(self) -> int | None:
        """The earliest plausible time, by which data expires; None while nothing may expire."""
        if self._agreed is None or self._unmocked_ms() is not None:
            return None
        if self._is_held():
            return min(self._lasted_ms, self._plausible().earliest_ms) or None
        return self._plausible().earliest_ms

    def now_ms(self) -> int:
        """The best estimate: the time at which a delay begins, or for reports."""
        age_ms, then = self._recent()
        return self.mocked_ms() or then.time_ms + age_ms

    def due_ms(self) -> int:
        """The time up to which delays have ended; negative until `is_checked`.

        Unlike `now_ms`, it never uses a local clock that is slightly ahead.
        """
        if self._agreed is None:
            return self.mocked_ms() or UNKNOWN_MS
        self._recent()  # notices a jump
        return self.mocked_ms() or self._agreed.time_ms + self._steady_ms() - 1  # for rounding

    def doubt_ms(self) -> int:
        """The distance between the earliest and the latest plausible time."""
        return self._recent()[1].width_ms

    def arrival_ms(self) -> int:
        """Like `latest_ms`, for records: their producers may follow a mocked clock."""
        if self._unmocked_ms() is None:
            return self.latest_ms()
        return max(self._wall_ms(), self.latest_ms())

    def next_in_series_ms(self, last_ms: int) -> int | None:
        """The stamp for a series that cannot go back, such as restore points; None if unknown.

        One stamp from the future would distort all later ones. So the earliest time counts, unless
        the series' last stamp shows that it is behind, or is negative for a new series.
        """
        if self._agreed is None or self._unmocked_ms() is not None:
            return None
        now = self._plausible()
        if now.width_ms <= TOLERANCE_MS or 0 <= last_ms <= now.earliest_ms + TOLERANCE_MS:
            return now.earliest_ms
        return now.latest_ms

    def mocked_ms(self) -> int | None:
        """The wall clock while a test mocks it; otherwise None."""
        return None if self._unmocked_ms() is None else self._wall_ms()

    def is_checked(self) -> bool:
        """Whether the controller has reported the cluster's time."""
        return self._agreed is not None

    def problem(self) -> str | None:
        """Describe a skew for operators; None if there is none."""
        self._read()
        if (agreed := self._agreed) is None:
            return None
        skew_ms = self._wall_offset_ms - agreed.time_ms
        if agreed.is_confirmed and agreed.width_ms <= _SKEW_MS < abs(skew_ms):
            side = "ahead of" if skew_ms > 0 else "behind"
            return f"its clock is {abs(skew_ms) / 1000:,.0f} s {side} the cluster's, and is ignored"
        if self._jump_ms:
            side = "forward" if self._jump_ms > 0 else "back"
            return (
                f"its clock jumped {side} by {abs(self._jump_ms) / 1000:,.0f} s; expiry adopts"
                f" the new time in {(self._settles_at_ms() - self._read_at_ms) // 1000} s"
            )
        if agreed.width_ms > _SKEW_MS:
            return f"clocks differ by {agreed.width_ms / 1000:,.0f} s, and no majority decides"
        return None

    # --- restarts ------------------------------------------------------------------------------

    def certain_ms(self) -> int | None:
        """The time to store for `resume_from`; None while it is in doubt."""
        is_in_doubt = self._is_held() or self._plausible().width_ms > _SKEW_MS
        return None if is_in_doubt else self.earliest_ms()

    def doubted_ms(self) -> int:
        """The time of a start that may have followed a jump, for `resume_from`; 0 for none."""
        return self._doubted_ms if self._is_held() and not self._jump_ms else 0

    def last_active_ms(self) -> int:
        """Like `now_ms`, but the end of the last run if the start may have followed a jump."""
        return self._stored_ms if self._is_held() else self.now_ms()

    def resume_from(self, stored_ms: int, doubted_ms: int = 0) -> None:
        """Compare the clock at the start with the last `certain_ms` and `doubted_ms`.

        A doubted time has lasted once a later start is well past it. So a broker that only runs
        briefly still expires data, one run late.
        """
        now_ms = self._wall_offset_ms + self._read_at_ms
        gap_ms, doubted_for_ms = now_ms - stored_ms, now_ms - doubted_ms
        if gap_ms < -TOLERANCE_MS:
            self._jump_ms = gap_ms
        elif gap_ms > _DOWNTIME_MS_MAX:
            self._held_until_ms = self._read_at_ms + SETTLE_MS_MIN
            self._stored_ms = stored_ms
            self._lasted_ms = doubted_ms if doubted_for_ms >= SETTLE_MS_MIN else 0
            self._doubted_ms = doubted_ms if 0 <= doubted_for_ms < SETTLE_MS_MIN else now_ms
        self._cached = None

    def _is_held(self) -> bool:
        is_confirmed = self._agreed is not None and self._agreed.is_confirmed
        return not is_confirmed and self._steady_ms() < self._held_until_ms

    # --- keepalives ----------------------------------------------------------------------------

    def report(self) -> TimeRange:
        """The range of this broker's own clock, for the controller."""
        return self._read().shifted(self._read_at_ms)

    def observe(self, broker_id: int, report: TimeRange) -> None:
        """As the controller, record a broker's `report`; it may be this broker."""
        if (offsets := self._to_offsets(report)) is not None:
            self._reports[broker_id] = offsets

    def decide(self, sources: Sequence[Sequence[int]]) -> TimeRange:
        """As the controller, adopt and return the time of the `clock_sources`.

        The result is `NO_TIME` until a majority has reported. It omits an estimate that is only the
        earliest of distant times, because brokers up to 0.8.0 would stamp records with it.
        """
        reports = ([self._reports[e] for e in host if e in self._reports] for host in sources)
        hosts = [_union(each) for each in reports if each]
        if 2 * len(hosts) <= len(sources):
            return NO_TIME
        self._agreed = agree(hosts, self._agreed)
        self._read()
        result = self._agreed.shifted(self._steady_ms())
        is_guess = result.time_ms == result.earliest_ms and result.width_ms > SETTLE_MS_MAX
        return result._replace(time_ms=UNKNOWN_MS) if is_guess else result

    def on_step_down(self) -> None:
        """Forget the reports, because this broker is no longer the controller."""
        self._reports.clear()

    def adopt(self, decided: TimeRange) -> None:
        """Adopt the result of the controller's `decide`."""
        self._agreed = self._to_offsets(decided) or self._agreed
        self._read()

    def _to_offsets(self, received: TimeRange) -> TimeRange | None:
        time_ms = max(received.time_ms, received.earliest_ms)
        if time_ms < 0:
            return None
        if received.latest_ms < 0:  # brokers up to 0.8.0 send no range
            received = TimeRange(time_ms, time_ms, time_ms)
        return TimeRange(time_ms, *received[1:]).shifted(-self._steady_ms())

    # --- the local clock -----------------------------------------------------------------------

    def _recent(self) -> tuple[int, TimeRange]:
        """The age of a recent result of `_plausible`, and that result; for hot paths."""
        wall_ms, cached = self._unmocked_ms() or self._wall_ms(), self._cached
        if cached is not None and 0 <= wall_ms - cached[0] < _CACHE_MS:
            return wall_ms - cached[0], cached[1]
        now = self._plausible()
        self._cached = self._wall_offset_ms + self._read_at_ms, now
        return 0, now

    def _plausible(self) -> TimeRange:
        """The cluster's range, widened by the local one unless other hosts contradict that."""
        own = self._read()
        agreed = self._agreed or own
        is_outvoted = not (agreed.is_near(own.earliest_ms) and agreed.is_near(own.latest_ms))
        if agreed.is_confirmed and is_outvoted:
            own = agreed
        # The cluster's time lags by the delay of a keepalive, which would shorten a backoff.
        is_fresher = 0 < own.time_ms - agreed.time_ms <= TOLERANCE_MS
        return TimeRange(
            self._read_at_ms + (own.time_ms if is_fresher else agreed.time_ms),
            self._read_at_ms + min(own.earliest_ms, agreed.earliest_ms),
            self._read_at_ms + max(own.latest_ms, agreed.latest_ms),
        )

    def _read(self) -> TimeRange:
        """Read both clocks, detect and adopt jumps, and return the local range as offsets."""
        at_ms = self._steady_ms()
        offset_ms = (self._unmocked_ms() or self._wall_ms()) - at_ms
        step_ms = offset_ms - self._wall_offset_ms
        if abs(step_ms) > TOLERANCE_MS + (at_ms - self._read_at_ms) * _SLEW_RATIO_MAX:
            self._jump_ms, self._jumped_at_ms = self._jump_ms + step_ms, at_ms
        self._wall_offset_ms, self._read_at_ms, self._cached = offset_ms, at_ms, None
        if self._jump_ms and self._is_jump_over():
            self._jump_ms = 0
        if self._agreed is not None:
            self.steps.observe(at_ms, self._follow_steps(self._agreed))
        former_ms = offset_ms - self._jump_ms
        return TimeRange(offset_ms, min(former_ms, offset_ms), max(former_ms, offset_ms))

    def _follow_steps(self, agreed: TimeRange) -> int | None:
        """The offset for `steps`; None if only a late keepalive may have moved the time."""
        own_ms = self._wall_offset_ms
        if abs(own_ms - agreed.time_ms) <= TOLERANCE_MS:
            return own_ms
        if agreed.is_confirmed:  # a wide range means that most hosts report a jump
            return agreed.time_ms if agreed.width_ms > TOLERANCE_MS else None
        if self._is_only_host():  # its producers use the new time before the next keepalive
            self._agreed = _union([TimeRange(own_ms, own_ms, own_ms), agreed])
            return own_ms
        return None

    def _is_jump_over(self) -> bool:
        if abs(self._jump_ms) <= TOLERANCE_MS:
            return True
        if (agreed := self._agreed) is None:
            return False
        if agreed.is_confirmed and agreed.width_ms <= TOLERANCE_MS:
            return agreed.is_near(self._wall_offset_ms)
        return self._read_at_ms >= self._settles_at_ms()

    def _settles_at_ms(self) -> int:
        return self._jumped_at_ms + min(max(abs(self._jump_ms), SETTLE_MS_MIN), SETTLE_MS_MAX)

    def _steady_ms(self) -> int:
        return int(self._steady_s() * 1000)
