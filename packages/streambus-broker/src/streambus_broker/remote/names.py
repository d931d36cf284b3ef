"""The names of a remote log's objects. Pure.

A name is never used twice. A partition's names of one kind sort by leader epoch, then by offset.
"""

from __future__ import annotations

import re
import sys
from itertools import pairwise

from streambus_broker.objects.sealing import LOGS
from streambus_protocol import NamedTuple

SEGMENT, MANIFEST = "segment", "manifest"
_NAME = re.compile(rf"{LOGS}/(\d+)/({SEGMENT}|{MANIFEST})-(\d+)-(\d+)-(\d+)-(\d+)(#\d+)?", re.ASCII)
HELD = "held"
"""The folder that lists, for each partition with a finding, its unexplained segments."""
UNFINISHED = "unfinished"
"""The kind of a temporary file in a folder: an upload that is running, or was interrupted."""


class ObjectName(NamedTuple):
    """The parts of an object's name; `str` joins them.

    Attributes:
        partition_id: The partition's cluster-wide id.
        kind: `SEGMENT`, `MANIFEST` or `UNFINISHED`.
        leader_epoch: The epoch of the leader that wrote the object.
        offset: A segment's start offset, or a manifest's end offset.
        created_ms: The writer's wall clock.
        token: A random number.
    """

    partition_id: int
    kind: str
    leader_epoch: int
    offset: int
    created_ms: int
    token: int

    def __str__(self) -> str:
        numbers = f"{self.leader_epoch:010}-{self.offset:020}-{self.created_ms:013}-{self.token}"
        return f"{partition_folder(self.partition_id)}/{self.kind}-{numbers}"


def partition_folder(partition_id: int) -> str:
    """The folder that holds all objects of a partition."""
    return f"{LOGS}/{partition_id}"


def parse_name(name: str) -> ObjectName | None:
    """Split a listed name; None if StreamBus did not write it."""
    if (found := _NAME.fullmatch(name)) is None:
        return None
    kind = UNFINISHED if found[7] else found[2]
    return ObjectName(int(found[1]), kind, *map(int, found.group(3, 4, 5, 6)))


def next_starts(stored: dict[str, ObjectName]) -> dict[str, int]:
    """For each segment, the offset at which its writer went on; `sys.maxsize` for its last."""
    places = {name: each[2:4] for name, each in stored.items() if each.kind == SEGMENT}
    pairs = pairwise(sorted(set(places.values())))
    following = {one: other[1] for one, other in pairs if one[0] == other[0]}
    return {name: following.get(place, sys.maxsize) for name, place in places.items()}
