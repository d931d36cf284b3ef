"""The limits on group names. Pure.

The key of every member and offset repeats the group's name, and a decision about a whole group must
fit into one batch. So a very long name limits the size of its group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.shard import Group

NAME_BYTES_MAX = 32_767
"""The longest string of Kafka's protocol."""
_EARLIER_CHARACTERS_MAX = 249
"""Releases without `Feature.LONG_GROUP_NAMES` cannot take over a group with a longer name."""
_SHORT_NAME_BYTES = 1_000
_KEY_BYTES_MAX = 4 * 1024 * 1024


def check_name(name: str, level: int) -> None:
    """Refuse a group name that is invalid in a cluster of this level.

    Raises:
        RefusedError: It is empty, too long, or has characters that cannot be printed.
    """
    if not name.isprintable() or not 1 <= len(name.encode()) <= NAME_BYTES_MAX:
        raise RefusedError(
            ErrorCode.INVALID_REQUEST,
            f"a group name needs 1 to {NAME_BYTES_MAX} bytes of printable text, not {name[:300]!r}",
        )
    if len(name) > _EARLIER_CHARACTERS_MAX and level < Feature.LONG_GROUP_NAMES.level:
        raise RefusedError(
            ErrorCode.INVALID_REQUEST,
            f"a group name of more than {_EARLIER_CHARACTERS_MAX} characters requires cluster level"
            f" {Feature.LONG_GROUP_NAMES.level}: use a shorter name, or finalize the upgrade",
        )


def is_long(name: str) -> bool:
    """Whether a name limits the size of its group."""
    return len(name.encode()) > _SHORT_NAME_BYTES


def has_room(group: Group, partition_ids: Iterable[int], new_members: int = 0) -> bool:
    """Whether a group's name leaves room for these partitions and additional members."""
    if not is_long(group.name):
        return True
    count = len({*group.claims, *partition_ids}) + len(group.members) + new_members
    return count <= _entries_max(group.name)


def check_room(group: Group, partition_ids: Iterable[int], new_members: int = 0) -> None:
    """Refuse a change for which `has_room` is false.

    Raises:
        RefusedError: The group would be too large for its name.
    """
    if not has_room(group, partition_ids, new_members):
        raise RefusedError(
            ErrorCode.MESSAGE_TOO_LARGE,
            f"a group with such a long name may have {_entries_max(group.name)} members and"
            f" partitions together; use a name of at most {_SHORT_NAME_BYTES} bytes",
        )


def _entries_max(name: str) -> int:
    return _KEY_BYTES_MAX // len(name.encode())
