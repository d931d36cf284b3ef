"""Decodes the partition assignments of Kafka's classic groups. Pure.

The clients of such a group assign partitions among themselves, and the coordinator only stores the
result. It is decoded here to show the group to operators.

Source: Kafka's ``ConsumerProtocolAssignment``; all of its versions begin with the same fields.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import ClassicMember

if TYPE_CHECKING:
    from streambus_broker.coordinators.shard import Group


def classic_members(group: Group) -> list[ClassicMember]:
    """Return the members of a classic group's latest generation; empty for other groups."""
    return [ClassicMember(*each) for each in group.classic.members] if group.classic else []


def assigned_partitions(assignment: bytes) -> list[tuple[str, int]]:
    """Decode a consumer's assignment into (topic, partition) pairs.

    The result is empty for bytes in another format, such as Kafka Connect's.
    """
    found: list[tuple[str, int]] = []
    try:
        _, topic_count = struct.unpack_from(">hI", assignment)
        at = 6
        for _ in range(topic_count):
            (length,) = struct.unpack_from(">H", assignment, at)
            name, count = struct.unpack_from(f">{length}sI", assignment, at + 2)
            at += 6 + length
            topic = name.decode()
            found += [(topic, each) for each in struct.unpack_from(f">{count}i", assignment, at)]
            at += 4 * count
    except (struct.error, UnicodeDecodeError):
        return []
    return found
