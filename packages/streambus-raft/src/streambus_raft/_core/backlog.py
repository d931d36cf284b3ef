"""Byte accounting for outstanding entries."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_raft._types import Index


class Backlog:
    """Tracks the size of outstanding log entries, in groups ordered from oldest to newest.

    Attributes:
        groups: The last index and the size in bytes of each group.
        bytes: The size of all groups together.
    """

    __slots__ = ("bytes", "groups")

    def __init__(self) -> None:
        self.groups: deque[tuple[Index, int]] = deque()
        self.bytes = 0

    def add(self, last: Index, size_bytes: int) -> None:
        """Add a group of log entries whose last index is ``last``."""
        self.groups.append((last, size_bytes))
        self.bytes += size_bytes

    def release(self, index: Index) -> None:
        """Remove the groups of log entries that end at or before ``index``."""
        groups = self.groups
        while groups and groups[0][0] <= index:
            self.bytes -= groups.popleft()[1]

    def release_first(self) -> None:
        """Remove the oldest group, if there is any."""
        if self.groups:
            self.bytes -= self.groups.popleft()[1]

    def clear(self) -> None:
        """Remove every group."""
        self.groups.clear()
        self.bytes = 0
