"""Maps a group to its coordinator: the leader of a partition of an internal topic."""

from __future__ import annotations

import xxhash

COORDINATION_TOPIC = "__coordination"
"""The internal topic that holds the coordinators' state."""
COORDINATION_PARTITIONS = 32
"""The topic's partition count, which is fixed so that a group never changes partition."""


def coordination_partition(name: str) -> int:
    """The partition whose leader coordinates the group of this name."""
    partition: int = xxhash.xxh3_64_intdigest(name.encode()) % COORDINATION_PARTITIONS
    return partition
