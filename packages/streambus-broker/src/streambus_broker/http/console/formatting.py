"""Formats numbers, sizes, times and names for display. Pure."""

from __future__ import annotations

import datetime as dt

from markupsafe import Markup, escape

_BYTE_UNITS = ("B", "KB", "MB", "GB", "TB", "PB")
_EXACT_BYTE_UNITS = ((2**30, "GiB"), (10**9, "GB"), (2**20, "MiB"), (10**6, "MB"), (2**10, "KiB"))
_DURATION_UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))
FORMAT_NAMES = {"AVRO": "Avro", "JSON": "JSON Schema", "PROTOBUF": "Protobuf"}


def number(value: float | None) -> str:
    """Write ``1 234 567`` with thin spaces, which cannot be mistaken for a decimal point."""
    return "–" if value is None else f"{value:,.0f}".replace(",", "\u202f")


def size(value: float | None) -> str:
    """Format a size with up to three digits: ``1.2 GB``."""
    if value is None:
        return "–"
    unit = 0
    while value >= 999.5 and unit < len(_BYTE_UNITS) - 1:
        value /= 1000
        unit += 1
    return f"{value:.{1 if unit and value < 99.95 else 0}f}\u00a0{_BYTE_UNITS[unit]}"


def format_duration(value_ms: float | None) -> str:
    """Format a duration in its largest unit: ``3 min``."""
    if value_ms is None:
        return "–"
    for unit_ms, name in _DURATION_UNITS:
        if value_ms >= unit_ms:
            return f"{value_ms / unit_ms:.0f}\u00a0{name}"
    return f"{value_ms:.0f}\u00a0ms"


def exact_duration(value_ms: int) -> str:
    """Format a duration without rounding: ``36 h``."""
    return _in_whole_units(value_ms, _DURATION_UNITS, "ms")


def exact_size(size_bytes: int) -> str:
    """Format a size without rounding: ``1 MiB``."""
    return _in_whole_units(size_bytes, _EXACT_BYTE_UNITS, "B")


def _in_whole_units(value: int, units: tuple[tuple[int, str], ...], smallest: str) -> str:
    unit, name = next((each for each in units if value and not value % each[0]), (1, smallest))
    return f"{value // unit:,}\u00a0{name}".replace(",", "\u202f")


def moment(at_ms: int, now_ms: int | None = None) -> str:
    """Format a time in UTC, with the date unless it is today."""
    try:
        at = dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC)
    except ValueError, OverflowError, OSError:
        return f"{at_ms} ms"
    clock = f"{at:%H:%M:%S}.{at.microsecond // 1000:03}"
    if now_ms is not None and at.date() == dt.datetime.fromtimestamp(now_ms / 1000, dt.UTC).date():
        return clock
    return f"{at:%Y-%m-%d} {clock}"


def time_element(at_ms: int, now_ms: int | None = None) -> Markup:
    """Write a time in UTC as an element, which ``console.js`` rewrites in the page's zone.

    With ``now_ms``, the short form of lists is written. Otherwise the date and zone are included.
    """
    try:
        at = dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(milliseconds=at_ms)
    except OverflowError:
        return escape(moment(at_ms))
    instant = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if now_ms is None:
        return Markup('<time datetime="{}">{} UTC</time>').format(instant, moment(at_ms))
    text = moment(at_ms, now_ms)
    form = "brief" if text != moment(at_ms) else "brief dated"
    return Markup('<time datetime="{}" class="{}">{}</time>').format(instant, form, text)


def counted(count: int, one: str, many: str = "") -> str:
    """Write ``1 topic`` or ``3 topics``."""
    return f"{number(count)} {one if count == 1 else many or one + 's'}"


def shell_quote(text: str) -> str:
    """Quote a name for the shell, if necessary."""
    import shlex

    return shlex.quote(text)
