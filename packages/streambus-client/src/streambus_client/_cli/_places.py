"""Where to begin and where to stop, as people write it. Pure.

A time is a number of seconds, milliseconds, microseconds or nanoseconds since 1970, told apart by
size. It may also be ISO 8601, a time of today, or a span before now such as ``-5m``. A time without
a zone is local time, as for every other program on the machine.
"""

from __future__ import annotations

import datetime as dt
import re
from typing import TYPE_CHECKING, NamedTuple

from streambus_client._types import Timestamp

if TYPE_CHECKING:
    from collections.abc import Callable

EARLIEST = frozenset({"start", "beginning", "earliest", "oldest", "smallest"})
LATEST = frozenset({"end", "latest", "newest", "largest"})

_SPAN = re.compile(r"([+-])((?:\d+(?:\.\d+)?(?:ms|[smhdw]))+)")
_SPAN_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhdw])")
_UNIT_MS = {
    "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000,
}  # fmt: skip
_TIMES = "use ISO 8601, -5m, or seconds or milliseconds since 1970"


class Last(NamedTuple):
    """A place to start: so many records before the end of each partition."""

    records: int


Place = str | int | Timestamp | Last
"""``"earliest"``, ``"latest"``, an offset, a time, or the last records."""


def parse_place(text: str, now: dt.datetime) -> Place:
    """Read where to begin.

    Args:
        text: ``start``, ``end``, an offset, ``-N`` for the last N records, or ``@`` and a time.
        now: the time at which spans end, with its zone.

    Raises:
        ValueError: the text is not a place; the message lists the valid forms.
    """
    if text in EARLIEST:
        return "earliest"
    if text in LATEST:
        return "latest"
    if text.startswith("@"):
        return parse_time(text[1:], now)
    digits = text.removeprefix("-")
    if digits.isascii() and digits.isdigit():
        return int(text) if text == digits else Last(int(digits))
    raise ValueError(f"{text!r} is not start, end, an offset, -N for the last N, or @ and a time")


def parse_time(text: str, now: dt.datetime) -> Timestamp:
    """Read a time.

    Args:
        text: see the rules of this module.
        now: the time at which spans end, with its zone.

    Raises:
        ValueError: the text is not a time; the message lists the valid forms.
    """
    if text == "now":
        return _timestamp(now)
    if text.isascii() and text.replace(".", "", 1).isdigit():
        return _numbered(text)
    span = _SPAN.fullmatch(text)
    if span is not None:
        parts = _SPAN_PART.findall(span[2])
        ms = sum(float(number) * _UNIT_MS[unit] for number, unit in parts)
        return Timestamp(max(0, _timestamp(now).ms + round(-ms if span[1] == "-" else ms)))
    for read in (dt.datetime.fromisoformat, _today(now)):
        try:
            return _timestamp(read(text).astimezone())  # a time without a zone is local
        except (ValueError, OverflowError):
            continue
    raise ValueError(f"{text!r} is no time; {_TIMES}")


def _today(now: dt.datetime) -> Callable[[str], dt.datetime]:
    def read(text: str) -> dt.datetime:
        return dt.datetime.combine(now.astimezone().date(), dt.time.fromisoformat(text))

    return read


def _timestamp(moment: dt.datetime) -> Timestamp:
    return Timestamp(round(moment.timestamp() * 1000))


def _numbered(text: str) -> Timestamp:
    """Tell the unit of a time since 1970 by its size; each covers the years 1973 to 5138."""
    whole = text.partition(".")[0]
    if whole != text or 9 <= len(whole) <= 11:
        return Timestamp(round(float(text) * 1000))
    if len(whole) == 8:  # as a number it would be a day of 1970
        try:
            return _timestamp(dt.datetime.fromisoformat(text).astimezone())
        except ValueError:
            return Timestamp(int(whole))
    if len(whole) <= 14:
        return Timestamp(int(whole))
    if len(whole) <= 20:
        return Timestamp(int(whole) // (1_000 if len(whole) <= 17 else 1_000_000))
    raise ValueError(f"{text!r} is too large for a time; {_TIMES}")
