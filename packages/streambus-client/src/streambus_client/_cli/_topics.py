"""Topic patterns such as ``orders-*``. Topic names never contain ``*``, ``?`` or ``[``."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from streambus_client.errors import error_for
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_client import Admin


def is_pattern(name: str) -> bool:
    """Whether a name contains a wildcard."""
    return any(character in name for character in "*?[")


def match_topics(patterns: Iterable[str], names: Iterable[str]) -> list[str]:
    """Expand patterns to topic names. A literal name is kept even if no such topic exists.

    Args:
        patterns: names and patterns.
        names: the names of all topics.

    Returns:
        Each topic once, in the order of the patterns.

    Raises:
        TopicNotFoundError: a pattern matches nothing.
    """
    known = sorted(names)
    found: dict[str, None] = {}
    for pattern in patterns:
        matches = [pattern]
        if is_pattern(pattern):
            matches = [name for name in known if fnmatchcase(name, pattern)]
            if not matches:
                raise error_for(ErrorCode.UNKNOWN_TOPIC, "", f"no topic matches {pattern!r}")
        found.update(dict.fromkeys(matches))
    return list(found)


def resolve(patterns: list[str], admin: Admin) -> list[str]:
    """Expand patterns to topic names, querying the cluster only if there is a wildcard.

    Raises:
        TopicNotFoundError: a pattern matches nothing.
    """
    if not any(map(is_pattern, patterns)):
        return list(dict.fromkeys(patterns))
    return match_topics(patterns, [each.name for each in admin.list_topics()])
