"""The text forms of values that JSON lacks, and JSON that keeps every digit of its numbers."""

from __future__ import annotations

import base64
import datetime as dt
import json
import re
from decimal import Decimal, InvalidOperation
from typing import Any
from uuid import UUID

from streambus_client.inputs import exact_json
from streambus_client.inputs.numbers import DOUBLE_DIGITS

SECOND_NS = 10**9
DAY_NS = 86_400 * SECOND_NS
_INTERVAL = re.compile(
    r"(-)?P(?=.*\d)(?:(-?\d+)M)?(?:(-?\d+)D)?"
    r"(?:T(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+)(?:\.(\d{1,9}))?S)?)?"
)
_TIME = re.compile(r"([01]\d|2[0-3]):([0-5]\d)(?::([0-5]\d(?:\.\d{1,9})?))?")

LongNumber = exact_json.Digits
"""In frames, only a number that a float may round keeps its text; ``1.10`` does not."""


def to_text(value: Any) -> str:
    """Format a value as JSON, or as the string that represents it in JSON; or raise TypeError."""
    if type(value) is int:
        return str(value)
    if isinstance(value, dict | list | int | float | LongNumber):
        return to_json(value)
    return _to_string(value)


def _to_string(value: Any) -> str:
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        return format_duration(value // dt.timedelta.resolution * 1000)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, Decimal | UUID):
        return str(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_to_string)


def to_json(value: Any) -> str:
    """Format a value as JSON, or raise TypeError."""
    return exact_json.dump_with(_ENCODER, value)


def parse_number(text: str) -> float | LongNumber:
    """Parse a JSON number that has a fraction or an exponent."""
    number = float(text)
    if (len(text) <= DOUBLE_DIGITS and 1e-300 < abs(number) < 1e300) or repr(number) == text:
        return number
    try:
        return number if Decimal(repr(number)) == Decimal(text) else LongNumber(text)
    except InvalidOperation:  # the exponent is too large even for a Decimal
        return LongNumber(text)


def _keep_long(text: str) -> float | LongNumber:
    return LongNumber(text) if len(text) > DOUBLE_DIGITS else parse_number(text)


from_json = json.JSONDecoder(parse_float=parse_number).decode
from_json_for_cast = json.JSONDecoder(parse_float=_keep_long).decode
"""Faster than `from_json`, because it does not try whether a float holds a long number."""


def parse_bytes(text: str) -> bytes:
    """Decode base64, or raise ValueError."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise ValueError(f"bytes must be base64 text: {error}") from error


def format_duration(size_ns: int) -> str:
    """Format a duration as in ISO 8601."""
    return "-" * (size_ns < 0) + format_interval(0, *divmod(abs(size_ns), DAY_NS))


def format_interval(months: int, days: int, time_ns: int) -> str:
    """Format a calendar interval as in ISO 8601. Its parts have signs only if those differ."""
    if min(months, days, time_ns) < 0 and max(months, days, time_ns) <= 0:
        return "-" + format_interval(-months, -days, -time_ns)
    seconds, rest_ns = divmod(abs(time_ns), SECOND_NS)
    time = f"{'-' * (time_ns < 0)}{seconds}.{rest_ns:09}".removesuffix("000")
    return f"P{months}M{days}DT{time}S" if months else f"P{days}DT{time}S"


def parse_interval(text: str) -> tuple[int, int, int]:
    """Return the months, days and nanoseconds of an interval, or raise ValueError."""
    if not (match := _INTERVAL.fullmatch(text)):
        raise ValueError(f"{text!r} is not an ISO 8601 duration")
    minus, months, days, hours, minutes, seconds, fraction = match.groups("0")
    time_ns = (int(hours) * 60 + int(minutes)) * 60 * SECOND_NS + int(f"{seconds}{fraction:0<9}")
    sign = -1 if minus == "-" else 1
    return sign * int(months), sign * int(days), sign * time_ns


def parse_duration_ns(text: str) -> int:
    """Undo `format_duration`, or raise ValueError."""
    months, days, time_ns = parse_interval(text)
    if months:
        raise ValueError(f"{text!r} has months, whose length varies")
    return days * DAY_NS + time_ns


def parse_time_ns(text: str) -> int:
    """Return the nanoseconds from midnight to a time of day, or raise ValueError."""
    if not (match := _TIME.fullmatch(text)):
        raise ValueError(f"{text!r} is not a time of day without a zone")
    return parse_duration_ns("PT{}H{}M{}S".format(*match.groups("0")))
