"""Where a group is coordinated: by the leader of a partition of one internal topic."""

from __future__ import annotations

import xxhash

COORDINATION_TOPIC = "__coordination"
"""The internal topic that holds the coordinators' state."""
COORDINATION_PARTITIONS = 32
"""Its partitions, for good: a group keeps its partition for as long as it exists."""


def coordination_partition(name: str) -> int:
    """The partition whose leader coordinates the group of this name."""
    partition: int = xxhash.xxh3_64_intdigest(name.encode()) % COORDINATION_PARTITIONS
    return partition
