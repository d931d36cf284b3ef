"""Where reading of a partition began, and why there. Pure."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_client._options import Start


class Origin(StrEnum):
    """What has chosen a start offset; the values are those of ``PartitionHealth.origin``."""

    START = "start"
    GROUP = "group"
    SEEK = "seek"
    OUT_OF_RANGE = "out_of_range"
    NEW_PARTITION = "new partition"
    TRUNCATION = "truncation"


class StartPoint(NamedTuple):
    """The offset at which reading began.

    Attributes:
        offset: the first offset to read.
        origin: what has chosen it.
        requested: the position that was resolved to the offset.
    """

    offset: int
    origin: Origin
    requested: Start

    def __str__(self) -> str:
        """A phrase such as ``offset 7, from start="latest"``."""
        value = f'"{self.requested}"' if isinstance(self.requested, str) else self.requested
        source = {
            Origin.START: f"from start={value}",
            Origin.GROUP: "the group's committed offset",
            Origin.SEEK: f"from a seek to {value}",
            Origin.OUT_OF_RANGE: f"from out_of_range={value}",
            Origin.NEW_PARTITION: "the beginning of a new partition",
            Origin.TRUNCATION: "where the log was truncated",
        }[self.origin]
        return f"offset {self.offset}, {source}"
