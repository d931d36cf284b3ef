"""Pagination cursors: the position at which a record list continues, encoded for URLs. Pure.

    UNTIL_MS.BYTES.TOOK_MS.PARTITION-OFFSET.PARTITION-OFFSET ...

All numbers are in base 36. Records are listed newest first, so a partition named in the cursor
resumes below the given offset. Other partitions skip records newer than ``until_ms``, because those
arrived after the first page was shown.
"""

from __future__ import annotations

import re

from streambus_protocol import NamedTuple

_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_NUMBER = re.compile("[0-9a-z]{1,13}")
LENGTH_MAX = 30_000
"""The maximum length of the positions in a URL, in characters."""
CURSOR_PARTITIONS_MAX = 500
"""The most partitions to list in a URL, because proxies reject long URLs."""


class PageCursor(NamedTuple):
    """The positions at which a list of records continues.

    Attributes:
        until_ms: The time of the first page's request, or the timestamp of that page's first record
            if that is later. None until a record has been listed.
        searched_bytes: The bytes read for earlier pages.
        took_ms: The time spent on earlier pages.
        offsets: For each partition, the offset below which the listing resumes.
    """

    until_ms: int | None = None
    searched_bytes: int = 0
    took_ms: int = 0
    offsets: dict[int, int] = {}  # noqa: RUF012 - nobody changes it


def encode_cursor(positions: PageCursor) -> str:
    """Encode a pagination cursor for a URL; a negative ``until_ms`` is encoded like None."""
    until_ms = 0 if positions.until_ms is None else max(0, positions.until_ms + 1)
    head = (until_ms, positions.searched_bytes, positions.took_ms)
    parts = [_to_base36(each) for each in head]
    parts += [f"{_to_base36(each)}-{_to_base36(at)}" for each, at in positions.offsets.items()]
    return ".".join(parts)


def decode_cursor(text: str) -> PageCursor:
    """Decode a pagination cursor from a URL; an invalid cursor selects the first page."""
    try:
        until_ms, searched, took, *rest = text[:LENGTH_MAX].split(".")
        offsets: dict[int, int] = {}
        for each in rest:
            partition, at = each.split("-")
            offsets[_from_base36(partition)] = _from_base36(at)
        return PageCursor(_from_base36(until_ms) - 1 if until_ms != "0" else None,
                         _from_base36(searched), _from_base36(took), offsets)  # fmt: skip
    except ValueError:
        return PageCursor()


def _from_base36(text: str) -> int:
    """Parse a base-36 number of a pagination cursor.

    Raises:
        ValueError: It has a sign, or more digits than 64 bits need.
    """
    if not _NUMBER.fullmatch(text):
        raise ValueError(text)
    return int(text, 36)


def _to_base36(number: int) -> str:
    digits = ""
    while number > 0:
        number, digit = divmod(number, 36)
        digits = _DIGITS[digit] + digits
    return digits or "0"
