"""Topics by pattern: ``orders-*``. No name of a topic has a ``*``, ``?`` or ``[``."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from streambus_client.errors import error_for
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_client import Admin


def is_pattern(name: str) -> bool:
    """Whether a name stands for all topics like it."""
    return any(character in name for character in "*?[")


def matching(patterns: Iterable[str], names: Iterable[str]) -> list[str]:
    """Find the topics that patterns stand for. A plain name stands for itself, there or not.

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
    """Find the topics that patterns stand for; asks the cluster only where there is a pattern.

    Raises:
        TopicNotFoundError: a pattern matches nothing.
    """
    if not any(map(is_pattern, patterns)):
        return list(dict.fromkeys(patterns))
    return matching(patterns, [each.name for each in admin.list_topics()])
