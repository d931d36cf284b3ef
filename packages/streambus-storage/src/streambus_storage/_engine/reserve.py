"""Room kept back for the day on which the disk is full.

To give space back, a tree needs a little: a log record for the delete, and an edit of the manifest
that drops the tables. RESERVE is an empty file for which room is set aside on the disk. It is
removed when a range delete, or an opening, finds the disk full. From then on puts are refused, and
range deletes go through, until the room could be set aside again.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

from streambus_storage._env.filenames import RESERVE

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import FileSystem
    from streambus_storage._options import Options


def reserve_bytes_of(options: Options) -> int:
    """Return how much room a tree keeps back.

    Where values stay in the log, half a segment may have to be copied before the other half, which
    is deleted, gives its room back.
    """
    size = options.reserve_bytes
    return max(size, options.memtable_bytes // 2) if size and options.raw_values_in_log else size


class Reserve:
    """The reserve of a tree. Guarded by its own lock in `Housekeeper`, or by the opening.

    Attributes:
        path: The path of the reserve file.
        bytes: How much is set aside; 0: the tree has none.
        held: It is there.
        spent: It was there, and was given up because the disk was full.
    """

    def __init__(self, file_system: FileSystem, directory: str, size: int, *, held: bool) -> None:
        self.path = os.path.join(directory, RESERVE)
        self.bytes = size
        self.held = held
        self.spent = False
        self._file_system = file_system

    def take(self) -> bool:
        """Set the room aside, unless that was done; return whether it is.

        Nothing of it is synced: after a loss of power the next open reserves the space again.
        """
        if self.held or not self.bytes:
            return True
        fs = self._file_system
        try:
            if fs.exists(self.path):
                fs.unlink(self.path)
            file = fs.create(self.path)
            try:
                file.reserve(self.bytes)
            finally:
                file.close()
        except OSError:
            with contextlib.suppress(OSError):
                fs.unlink(self.path)
            return False
        self.held, self.spent = True, False
        return True

    def spend(self) -> bool:
        """Give the room up; return whether there was any."""
        if not self.held:
            return False
        self.held, self.spent = False, bool(self.bytes)
        with contextlib.suppress(OSError):
            self._file_system.unlink(self.path)
        return True
