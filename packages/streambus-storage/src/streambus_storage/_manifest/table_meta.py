"""`TableMeta`: what the manifest knows about a table."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_storage._manifest.extents import Extents

if TYPE_CHECKING:
    from streambus_storage._value_log import ValueLogMeta


@dataclass(frozen=True, slots=True)
class TableMeta:
    """The manifest's description of a table.

    Attributes:
        number: The file number; higher for newer files.
        size: The file's size, in bytes.
        entries: Number of entries, deletes included.
        tombstones: Number of entries that are deletes.
        lower: Its first key.
        upper: The end of its range, exclusive.
        clean: Range deletes up to this sequence number are already applied to the table.
        log: Describes the table's values that are stored in the value log; None if there are none.
        extents: The ranges that hold its keys; None unless tiered compaction has recorded them.
    """

    number: int
    size: int
    entries: int
    tombstones: int
    lower: bytes
    upper: bytes
    clean: int
    log: ValueLogMeta | None = None
    extents: Extents | None = field(default=None, compare=False, repr=False)

    @property
    def key_ranges(self) -> Extents:
        """The key ranges that contain the table's keys, or its full range if none are recorded."""
        if self.extents is None:
            return Extents.of([(self.lower, self.upper, self.total_bytes)])
        return self.extents

    @property
    def data_bytes(self) -> int:
        """The total size of the table's keys and values, or `total_bytes` if it is unknown."""
        return self.total_bytes if self.extents is None else self.extents.totals[-1]

    @property
    def total_bytes(self) -> int:
        """The size of the file plus its value log entries: the bytes that a merge must read."""
        return self.size if self.log is None else self.size + self.log.bytes

    def overlaps(self, start: bytes, stop: bytes) -> bool:
        """Report whether the table's range shares a key with [start, stop)."""
        return self.lower < stop and start < self.upper
