"""When to take a snapshot of the metadata, which shortens its log. Pure.

A threshold on the log's size alone would trigger snapshots too late. A command that registers or
fences a broker takes a few bytes, and changes every partition that the broker holds. A starting
broker replays all those changes. So a snapshot is also taken when the log holds more changes of
partitions than there are partitions. From that point, loading a snapshot is cheaper than replaying
the log.
"""

from __future__ import annotations

CHANGES_MIN = 500
"""The fewest partition changes that justify a snapshot; fewer replay in tens of milliseconds."""


def is_snapshot_due(changes: int, partitions: int) -> bool:
    """Whether a snapshot is due, given the partition changes since the last snapshot."""
    return changes >= max(CHANGES_MIN, partitions)
