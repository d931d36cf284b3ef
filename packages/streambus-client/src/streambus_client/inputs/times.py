"""The parser for points in time. Its only I/O is loading time zone rules.

A time is one of:

- ``now``, ``today``, ``yesterday``, or a duration from now: ``-5m``, ``+1h``, ``2 days ago``;
- a date with the year first, a time of day, or both, with an optional zone: ``2026-12``,
  ``9:30``, ``2026-12-17T14:03:20Z``, ``2026/12/17 2:03 pm Europe/Berlin``, ``20261217140320``;
- a date with an English month name, as ``date``, HTTP and web server logs write it:
  ``Thu Dec 17 14:03:20 UTC 2026``, ``17 Dec 2026``, ``17/Dec/2026:14:03:20 +0100``;
- seconds, milliseconds, microseconds or nanoseconds since 1970, told apart by their size.
"""

from __future__ import annotations

import datetime as dt
import re
from typing import NamedTuple

from streambus_client.errors import InputError
from streambus_client.inputs.quantities import invalid, normalize, parse_duration_ms

_FORMS = "use 2026-12-17 14:30, 14:30, -5m, or seconds or milliseconds since 1970"
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_LOCAL_TIME_MIN = _EPOCH.replace(day=4, tzinfo=None)
"""Windows has no local time before 1970 (``localtime_s``), and Python looks a day further back."""
_TIME_MS_MAX = 253_402_300_799_999  # the end of the year 9999
_YEAR_S = 366 * 86_400
_DAYS_BACK = {"today": 0, "yesterday": 1}
_OFFSET_MIN, _OFFSET_MAX = dt.timedelta(hours=-12), dt.timedelta(hours=14)
_RELATIVE = r"(?i)(?:now ?)?([+-]) ?([\d.P].*)|([\d.].*) ago"
_CALENDAR = r"""(?ix)
    (?: (?P<date> \d{4}(?P<mark>[-/.])\d\d?(?P=mark)\d\d? | \d{8} | \d{4}-?W\d\d(?:-?\d)?
                | today | yesterday )
        (?: $ | ,?[ ]T? | [T_:/@,-] | (?=Z$) )
      | T? )
    (?: (?P<clock> \d\d?(?::\d\d){0,2} | \d{4} | \d{6} ) (?:[.,](?P<fraction>\d+))? (?![\d:])
        (?:[ ]?(?P<half>[ap])\.?m\b\.?)? )?
    [ ]? (?P<zone> [+-].+ | [a-z].* )?
"""
_MONTHS = "january february march april may june july august september october november december"
_WEEKDAY = r"(?i)(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_NAMED_MONTH = (
    r"(?P<day>\d\d?)[-/ ](?P<month>[a-z]{3,})[-/ ](?P<year>\d{4})(?P<rest>[ ,:].*|)",
    r"(?P<month>[a-z]{3,}) (?P<day>\d\d?),? (?P<year>\d{4})(?P<rest>[ ,].*|)",
    r"(?P<month>[a-z]{3,}) (?P<day>\d\d?)(?P<rest> \d\d?:.*) (?P<year>\d{4})",
    r"(?P<day>\d\d?) (?P<month>[a-z]{3,})(?P<rest> \d\d?:.*) (?P<year>\d{4})",
)
_OFFSET = r"(?i)(?:UTC|GMT)?([+-])(\d\d?)(?::?([0-5]\d)(?::?([0-5]\d))?)?(?: \(?[a-z]{3,5}\)?)?"


class Moment(NamedTuple):
    """A parsed point in time.

    Attributes:
        ms: Milliseconds since 1970; an earlier time gives 0.
        note: Tells the user how an ambiguous input was interpreted; otherwise empty.
    """

    ms: int
    note: str = ""


def parse_moment(text: str, now: dt.datetime, zone: dt.tzinfo | None = None) -> Moment:
    """Read a time.

    Args:
        text: One of the forms that this module lists.
        now: The current time, with a zone.
        zone: The time zone to use if the text specifies none; None is the machine's local zone.

    Raises:
        InputError: The text is not a time, or is ambiguous: the order of day and month is unknown,
            or a daylight saving change skips or repeats the time.
    """
    plain = normalize(text)
    try:
        moment = _parse_normalized(plain, now, zone)
    except InputError:
        raise
    except (ValueError, OverflowError, OSError) as error:  # from datetime: month 13, year 0
        raise invalid(text, f"is not a valid time: {error}") from None
    if moment.ms > _TIME_MS_MAX:
        raise invalid(text, f"is too far in the future; {_FORMS}")
    return moment._replace(ms=max(0, moment.ms))


def _parse_normalized(text: str, now: dt.datetime, zone: dt.tzinfo | None) -> Moment:
    if text.lower() == "now":
        return Moment(_ms(now))
    if relative := re.fullmatch(_RELATIVE, text):
        span_ms = parse_duration_ms(relative[2] or relative[3], needs_unit=True)
        return Moment(_ms(now) + (span_ms if relative[1] == "+" else -span_ms))
    if re.fullmatch(r"\d+(?:\.\d*)?", text):
        return _parse_numeric(text, now, zone)
    if re.match(r"\d\d?[-/.]\d\d?(?:$|[-/. ])", text):
        raise invalid(text, "is ambiguous; write a date with the year first, as 2026-12-17")
    if month := re.fullmatch(r"(\d{4})[-/](\d\d?)", text):
        first = dt.date(int(month[1]), int(month[2]), 1)
        return _localize(text, dt.datetime.combine(first, dt.time()), zone)
    found = re.fullmatch(_CALENDAR, _year_first(text))
    if found is None or not _is_complete(found):
        raise invalid(text, f"is not a time; {_FORMS}")
    wall = dt.datetime.combine(_date(found, now.astimezone(zone).date()), dt.time())
    wall += _time_of_day(found)
    if found["zone"]:
        return Moment(_localize(text, wall, _zone(text, found["zone"])).ms)
    return _localize(text, wall, zone)


def _year_first(text: str) -> str:
    """Rewrite a date that has a month name as a numeric date; return other text unchanged."""
    for form in _NAMED_MONTH:
        if found := re.fullmatch(_WEEKDAY + form, text):
            for number, name in enumerate(_MONTHS.split(), 1):
                if name.startswith(found["month"].lower()):
                    return f"{found['year']}-{number}-{found['day']}{found['rest']}"
    return text


def _is_complete(found: re.Match[str]) -> bool:
    """Whether the matched text is enough to specify a time.

    Digits without a colon are accepted as a time of day only together with a date, am/pm, a ``T``
    prefix or a zone.
    """
    clock, zone = found["clock"], found["zone"] or ""
    if clock is None:
        return bool(found["date"]) and not zone.startswith(("+", "-"))
    is_marked = found.string[0] in "Tt" or zone.startswith(("Z", "z", "+"))
    return bool(found["date"] or ":" in clock or found["half"] or is_marked)


def _date(found: re.Match[str], today: dt.date) -> dt.date:
    date = (found["date"] or "today").lower()
    if date in _DAYS_BACK:
        return today - dt.timedelta(days=_DAYS_BACK[date])
    if found["mark"]:
        return dt.date(*map(int, date.split(found["mark"])))
    return dt.date.fromisoformat(date.upper())


def _time_of_day(found: re.Match[str]) -> dt.timedelta:
    parts = [int(part) for part in re.findall(r"\d\d?", found["clock"] or "0")]
    if found["fraction"] and len(parts) < 3:
        raise invalid(found.string, "is ambiguous; write the time of day with colons, as 14:30:00")
    hour, minute, second = [*parts, 0, 0][:3]
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("hour must be in 1..12 with am or pm")
        hour = hour % 12 + (12 if found["half"].lower() == "p" else 0)
    if (hour, minute, second) != (24, 0, 0):  # ISO 8601 has 24:00 for the end of a day
        dt.time(hour, minute, second)  # checks the ranges
    microseconds = int((found["fraction"] or "").ljust(6, "0")[:6])
    return dt.timedelta(hours=hour, minutes=minute, seconds=second, microseconds=microseconds)


def _zone(text: str, name: str) -> dt.tzinfo:
    if name.upper() in ("Z", "UTC", "GMT"):
        return dt.UTC
    if found := re.fullmatch(_OFFSET, name):
        hours, minutes, seconds = (int(part or 0) for part in found.groups()[1:])
        offset = dt.timedelta(hours=hours, minutes=minutes, seconds=seconds)
        offset = -offset if found[1] == "-" else offset
        if _OFFSET_MIN <= offset <= _OFFSET_MAX:
            return dt.timezone(offset)
    elif "/" in name:  # abbreviations are not looked up: CST alone names several zones
        from zoneinfo import ZoneInfo

        try:
            return ZoneInfo(name)
        except LookupError, ValueError, OSError:
            pass
    problem = f"has an unknown or ambiguous zone {name!r}; use UTC, +01:00 or Europe/Berlin"
    raise invalid(text, problem)


def _localize(text: str, wall: dt.datetime, zone: dt.tzinfo | None) -> Moment:
    """Convert a wall clock time, unless a daylight saving change skips or repeats it."""
    if wall.year < _EPOCH.year - 1:
        return Moment(0)
    is_local = zone is None
    if is_local and wall < _LOCAL_TIME_MIN:
        zone = _LOCAL_TIME_MIN.astimezone().tzinfo
    # PEP 495: the two folds differ only in a gap (the first is later) or an overlap (earlier).
    first, second = (wall.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
    shown = [(_EPOCH + dt.timedelta(seconds=each)).astimezone(zone) for each in (first, second)]
    if first != second and wall.time() != dt.time():  # a day starts at its first instant
        what = "does not exist" if first > second else "occurs twice"
        choices = " or ".join(each.isoformat() for each in sorted(shown))
        raise invalid(text, f"{what} because of a daylight saving change; write {choices}")
    needs_note = is_local and bool(shown[0].utcoffset())
    note = f"{text} is read as local time, {shown[0].isoformat(' ')}" if needs_note else ""
    return Moment(_ms(shown[0]), note)


def _parse_numeric(text: str, now: dt.datetime, zone: dt.tzinfo | None) -> Moment:
    """Parse digits as a Unix timestamp, or as a date without separators."""
    whole, point, fraction = text.partition(".")
    digits = len(whole)
    if point and digits < 9:
        raise invalid(text, f"is ambiguous; {_FORMS}")
    if digits > 20:
        raise invalid(text, f"is too large for a time; {_FORMS}")
    # Infer the unit from the number of digits, so that the result lies in the years 1973 to 5138.
    # Numbers with fewer than nine digits are milliseconds.
    per_second = 1 if 9 <= digits <= 11 else 1000 ** (1 + (digits > 14) + (digits > 17))
    scale = per_second * 10 ** len(fraction)
    ms = (int(whole + fraction) * 1000 + (scale // 2 if point else 0)) // scale
    wall = _compact_date(whole)
    is_recent_year = now.year - 10 <= int(whole[:4]) <= now.year + 1
    is_plausible = 9 <= digits <= 11 and ms < _ms(now) + _YEAR_S * 1000
    if wall is not None and (digits == 8 or (digits in (14, 17) and 1970 <= wall.year < 2200)):
        microseconds = int((whole[14:] + fraction).ljust(6, "0")[:6])
        return _localize(text, wall.replace(microsecond=microseconds), zone)
    as_number = (_EPOCH + dt.timedelta(milliseconds=ms)).isoformat(timespec="milliseconds")
    if is_recent_year and not is_plausible and (wall is not None or digits in (8, 14)):
        as_date = f"{wall:%Y-%m-%dT%H:%M}" if wall else "a valid date"
        raise invalid(text, f"is ambiguous; write {as_date}, or {as_number} for the number")
    is_small = ms > 0 and digits < 9
    return Moment(ms, f"{text} is read as milliseconds since 1970, {as_number}" if is_small else "")


def _compact_date(digits: str) -> dt.datetime | None:
    """Read a prefix of YYYYMMDDhhmmssfff; None if the digits are no such date."""
    if len(digits) not in (4, 6, 8, 10, 12, 14, 17):
        return None
    full = digits + "00000101000000"[len(digits) :]
    month, day, hour, minute, second = (int(full[at : at + 2]) for at in range(4, 14, 2))
    try:
        return dt.datetime(int(full[:4]), month, day, hour, minute, second)  # noqa: DTZ001 - wall time
    except ValueError:
        return None


def _ms(moment: dt.datetime) -> int:
    return round(moment.timestamp() * 1000)
