"""The ``schedule`` source. Its position is an instant that never moves back, so no tick repeats."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from heapq import merge
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Literal
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim, CronSimError

from streambus_connect._config.options import check_topic_name
from streambus_connect._plugin import Finding, Json, Limits, Reset, Source, SourceRecord
from streambus_connect.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator

_LATE_S_MAX = 60
"""A later tick counts as missed. A failover takes less time."""
_SHIFT_S_MAX = 2 * 3600
"""The largest step of daylight saving."""
_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_FIELD_SIZES = {"weekday": 7, "month": 12, "day": 31, "hour": 24, "minute": 60, "second": 60}
"""From the last field to the first."""


def _pitfalls(cron: str) -> Iterator[Finding]:
    """Find the valid expressions that rarely mean what their author intends."""
    fields = dict(zip(_FIELD_SIZES, reversed(cron.split()), strict=False))
    for name, text in fields.items():
        if any(int(step) > _FIELD_SIZES[name] for step in re.findall(r"/([0-9]+)", text)):
            problem = (
                f"the step in {text} exceeds the {name} field, so only its first value matches"
            )
            yield Finding(problem, "list the times, in several schedules if needed", is_error=False)
    day, weekday = fields["day"], fields["weekday"]
    if not day.startswith("*") and not weekday.startswith("*"):
        problem = f"the schedule ticks on each day {day}, and also on each weekday {weekday}"
        remedy = "set one of the fields to *; the weekday MON#1 is a month's first Monday"
        yield Finding(problem, remedy, is_error=False)


def _wall_times(cron: str, start: datetime, fold: int) -> Iterator[float]:
    """The matching local times that exist; ``fold`` selects one of a repeated time.

    Given a time zone, cronsim loses ticks after a skipped midnight, or a shift of half an hour.
    """
    earliest = datetime.fromtimestamp(start.timestamp() + _SHIFT_S_MAX, start.tzinfo)
    earliest = min(start, earliest - timedelta(seconds=_SHIFT_S_MAX))  # in local time
    for each in CronSim(cron, earliest.replace(tzinfo=None)):
        instant = each.replace(tzinfo=start.tzinfo, fold=fold).timestamp()
        if datetime.fromtimestamp(instant, start.tzinfo).replace(tzinfo=None) == each:
            yield instant


class _Position(msgspec.Struct):
    """A schedule, whose ticks up to ``after_s`` are done. Times are seconds since 1970."""

    version: Literal[1]
    cron: str
    timezone: str
    after_s: int

    def ticks(self, after_s: int) -> Iterator[int]:
        start = datetime.fromtimestamp(after_s - 60, ZoneInfo(self.timezone))
        seconds = sorted(CronSim(self.cron, start).seconds)
        # cronsim applies its daylight saving rule only to five fields. In a repeated hour, it can
        # return a time before its start.
        cron = " ".join(fields := self.cron.split()[-5:])
        minutes: Iterator[float] = (each.timestamp() for each in CronSim(cron, start))
        if any(each.startswith("*") for each in fields[:2]):
            minutes = merge(_wall_times(cron, start, fold=0), _wall_times(cron, start, fold=1))
        for minute in minutes:
            for second in seconds:
                if (tick := int(minute) + second) > after_s:
                    yield (after_s := tick)

    def between(self, after_s: int, until_s: int) -> Iterator[int]:
        return takewhile(lambda tick: tick <= until_s, self.ticks(after_s))

    def last_tick(self, until_s: int) -> int:
        """Search backwards for a tick that is known to exist; an outage may span millions."""
        span_s = 60
        while (tick := max(self.between(until_s - span_s, until_s), default=None)) is None:
            span_s *= 2
        return tick

    def local(self, tick: int) -> str:
        return datetime.fromtimestamp(tick, ZoneInfo(self.timezone)).isoformat()


@dataclass(frozen=True, kw_only=True)
class ScheduleSettings:
    """The settings of a ``schedule`` source; docs/connect/schedule.md describes them."""

    cron: str
    topic: str
    timezone: str = "UTC"
    missed: Literal["all", "latest", "skip"] = "latest"
    value: str | None = None
    key: str | None = None

    def __post_init__(self) -> None:
        check_topic_name("topic", self.topic)
        try:
            zone = ZoneInfo(self.timezone)
        except (KeyError, ValueError, OSError) as error:
            raise ConfigError(
                "timezone", "is unknown", remedy='use a name like "Europe/Paris"'
            ) from error
        try:
            next(CronSim(_MACROS.get(self.cron, self.cron), datetime.now(zone)))
        except (CronSimError, StopIteration) as error:
            problem = str(error).lower() or "it never matches"
            example = 'minute, hour, day, month and weekday, as in "30 2 * * MON-FRI"'
            raise ConfigError("cron", f"is invalid: {problem}", remedy=f"give {example}") from error


class ScheduleSource(Source):
    """Writes one record for each tick of a cron expression."""

    settings: ScheduleSettings
    restart_option = "--to latest"  # a schedule has no beginning

    def _starting(self, after_s: float) -> _Position:
        cron = _MACROS.get(self.settings.cron, self.settings.cron)
        return _Position(1, cron, self.settings.timezone, int(after_s))

    def open(self, position: Json | None) -> None:
        """Continue after the last tick; a new schedule starts now."""
        self._opened = self._starting(time.time())
        try:
            self._position = msgspec.convert(position or self._opened, _Position)
        except msgspec.ValidationError as error:
            remedy = "upgrade streambus-connect, or rename the connector"
            raise ConfigError("the position", f"is unknown: {error}", remedy=remedy) from error

    def read(self, limits: Limits) -> tuple[list[SourceRecord], Json]:
        """Return the ticks that are due. A former expression applies until this source's start."""
        position, opened, now_s = self._position, self._opened, int(time.time())
        is_former = (position.cron, position.timezone) != (opened.cron, opened.timezone)
        until_s = opened.after_s if is_former else now_s
        for finding in self._check_clock():
            self.context.warn(f"{finding.problem}; {finding.remedy}")
        self._drop_missed(min(now_s - _LATE_S_MAX - 1, until_s))
        count = min(limits.records_max, limits.bytes_max // len(self.settings.value or " ") + 1)
        ticks = list(islice(position.between(position.after_s, until_s), count))
        position.after_s = max(ticks, default=position.after_s)
        if is_former and len(ticks) < count:
            self._position = self._starting(max(position.after_s, until_s))
        records = [self._record(position.local(tick)) for tick in ticks]
        return records, msgspec.to_builtins(self._position)

    def _drop_missed(self, until_s: int) -> None:
        position, missed = self._position, self.settings.missed
        if missed != "all" and (first := next(position.between(position.after_s, until_s), None)):
            position.after_s = until_s if missed == "skip" else position.last_tick(until_s) - 1
            if first <= position.after_s:
                period = f"{position.local(first)} to {position.local(position.after_s)}"
                self.context.warn(f"skipped the missed ticks from {period}")

    def _record(self, tick: str) -> SourceRecord:
        settings, name = self.settings, self.context.name
        default = msgspec.json.encode({"schedule": name, "time": tick})
        value = default if settings.value is None else settings.value.encode()
        key = (name if settings.key is None else settings.key).encode()
        return SourceRecord(settings.topic, value, key, tick, [("streambus.tick", tick.encode())])

    def _check_clock(self) -> Iterator[Finding]:
        if (after_s := self._position.after_s) > time.time() + _LATE_S_MAX:
            command = f"{self.context.command('reset')} --to latest"
            problem = (
                f"the clock went back, so no tick is due until {self._position.local(after_s)}"
            )
            yield Finding(problem, f"correct the clock, or run `{command}`", is_error=False)

    def topics(self) -> list[str]:
        """The topic to write to."""
        return [self.settings.topic]

    def check(self, position: Json | None) -> Iterator[Finding]:
        """Note the next ticks; report a misleading expression, and a position in the future."""
        self.open(position)
        opened = self._opened
        ticks = islice(opened.ticks(max(opened.after_s, self._position.after_s)), 3)
        self.context.notes.append(f"next ticks: {', '.join(map(opened.local, ticks))}")
        yield from _pitfalls(opened.cron)
        yield from self._check_clock()

    def reset(self, position: Json | None, request: Reset) -> Json:  # noqa: ARG002 - it is replaced
        """``latest`` continues from the present."""
        if request.action != "latest":
            raise ConfigError(
                request.action, "is not a reset of a schedule", remedy="use --to latest"
            )
        return msgspec.to_builtins(self._starting(time.time()))
