"""Parses start and stop positions. Performs no I/O.

``streambus_client.inputs.times`` lists the forms of a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_client._types import Timestamp
from streambus_client.inputs.times import parse_moment

if TYPE_CHECKING:
    import datetime as dt

EARLIEST = frozenset({"start", "beginning", "earliest", "oldest", "smallest"})
LATEST = frozenset({"end", "latest", "newest", "largest"})
_OFFSET_DIGITS_MAX = 30


class LastRecords(NamedTuple):
    """A start position: a number of records before the end of each partition."""

    records: int


StartPosition = str | int | Timestamp | LastRecords
"""A start position: ``"earliest"``, ``"latest"``, an offset, a time, or the last N records."""


def parse_position(text: str, now: dt.datetime) -> StartPosition:
    """Parse a start position.

    Args:
        text: ``start``, ``end``, an offset, ``-N`` for the last N records, or ``@`` and a time.
        now: the timezone-aware reference for relative times.

    Raises:
        ValueError: the text is not a position; the message lists the valid forms.
    """
    text = text.strip()
    if text.lower() in EARLIEST:
        return "earliest"
    if text.lower() in LATEST:
        return "latest"
    if text.startswith("@"):
        return parse_time(text[1:], now)
    digits = text.removeprefix("-")
    if digits.isascii() and digits.isdigit() and len(digits) <= _OFFSET_DIGITS_MAX:
        return int(text) if text == digits else LastRecords(int(digits))
    raise ValueError(f"{text!r} is not start, end, an offset, -N for the last N, or @ and a time")


def parse_time(text: str, now: dt.datetime) -> Timestamp:
    """Read a time.

    Args:
        text: such as ``-5m``, ``14:30``, ``2026-12-17T14:30Z``, or a Unix timestamp. A time
            without a zone is local time.
        now: the timezone-aware reference for relative times.

    Raises:
        InputError: the text is not a time, or is ambiguous. This is a ``ValueError``.
    """
    return Timestamp(parse_moment(text, now).ms)
