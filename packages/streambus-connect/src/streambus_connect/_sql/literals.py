"""Splits PostgreSQL's text of arrays, ranges and composites. The server checks the syntax. Pure."""

from __future__ import annotations

import re

_ESCAPED = r'"(?:[^"\\]++|\\.|"")*+"|\\.'


def _unquote(part: str) -> str:
    def content(match: re.Match[str]) -> str:
        text = match[0][1:-1] if match[0][0] == '"' else match[0]
        return re.sub(r'(?s)["\\](.)', r"\1", text)

    return re.sub(_ESCAPED, content, part, flags=re.DOTALL)


def _split(text: str, separators: str, absent: str) -> list[str]:
    parts = re.findall(f"(?s)(?:{_ESCAPED}|[^{re.escape(separators)}])++", text)
    return [_unquote(each) for each in map(str.strip, parts) if each.lower() not in ("", absent)]


def array_items(text: str) -> list[str]:
    """The items of all dimensions, other than NULL."""
    return _split(text.partition("{")[2], "{},", "null")


def range_bounds(text: str) -> list[str]:
    """The bounds of a range or multirange."""
    return _split(text, "{}[](),", "empty")


def composite_fields(text: str) -> list[str | None]:
    """The fields in order; None for NULL."""
    parts = re.findall(f"(?s)[(,]((?:{_ESCAPED}|[^,)])*+)", text)
    return [_unquote(each) if each else None for each in parts]
