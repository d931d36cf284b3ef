"""The value log: WAL segments that are retained because tables refer to values in them.

With `Options.raw_values_in_log` a flush copies small entries into tables, and leaves large values
in their WAL segment. Rules:

- A table has values in one segment at most: the segment of the memtable which it was flushed from.
  A merge writes its values into the new tables, so a segment is deleted once its tables were merged
  or dropped.
- The segment is durable before a table refers to it, and nothing is appended to it any more.
- A segment is reference-counted, as tables are. Its handle closes when its last table releases it.
  The file is then removed, unless a table of the current version refers to it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_storage._env.os_errors import translate
from streambus_storage._env.owned_file import OwnedFile
from streambus_storage._tuples import NamedTuple
from streambus_storage.errors import CorruptionError, StorageIOError

if TYPE_CHECKING:
    from collections import deque

    from streambus_storage._env.filesystem import FileSystem, ReadFile
    from streambus_storage._env.mapped_file import MappedFile
    from streambus_storage._env.open_files import OpenFiles

MISSING_SEGMENT = "a value log segment is missing"


class ValueLogMeta(NamedTuple):
    """Describes the values of a table that are stored in a WAL segment instead of the table file.

    Attributes:
        segment: Number of the segment.
        length: The segment's length, in bytes, used to compute its live fraction. After power loss
            the file may be shorter, because a trailing record that stores only the durable sequence
            number may not have been synced.
        bytes: The size of the table's values in the segment.
    """

    segment: int
    length: int
    bytes: int


class ValueLogRef:
    """A value that a new table refers to in the log instead of copying it.

    Attributes:
        data: The value.
        offset: Where it begins in the segment.
        part: Identifies the segment; its `bytes` field is ignored.
    """

    __slots__ = ("data", "offset", "part")

    def __init__(self, data: bytes, offset: int, part: ValueLogMeta) -> None:
        self.data = data
        self.offset = offset
        self.part = part

    def __len__(self) -> int:
        return len(self.data)


class ValueLogSegment:
    """A log segment that tables refer to. Thread-safe: ``_lock`` guards the opening of the file."""

    def __init__(
        self,
        file_system: FileSystem,
        path: str,
        part: ValueLogMeta,
        obsolete_files: deque[str],
        open_files: OpenFiles,
    ) -> None:
        self.number = part.segment
        self.path = path
        self._file_system = file_system
        self._owned = OwnedFile(path, obsolete_files)
        self._open_files = open_files
        self._lock = open_files.new_lock()
        self._pinned = False  # True: another process may unlink the file
        self._mapped: MappedFile | None = None

    def reset_after_fork(self, open_files: OpenFiles) -> None:
        """Renew the lock in a forked child: the thread that held it does not exist there."""
        self._open_files = open_files
        self._lock = open_files.new_lock()

    def mark_obsolete(self) -> None:
        """Mark the file for deletion once no table in use refers to it."""
        self._owned.is_obsolete = True

    def pin(self) -> None:
        """Open the file now, so that it stays readable after being unlinked. Raises as `file`."""
        self._pinned = True
        self.file()

    def check_exists(self) -> None:
        """Raise `CorruptionError` if the file was deleted, even if an open handle still works."""
        if not self._pinned and not self._file_system.exists(self.path):
            raise CorruptionError(self.path, 0, MISSING_SEGMENT)

    def evict_handle(self) -> None:
        """Release the file handle, unless the file is pinned and cannot be mapped instead."""
        if self._pinned and self._mapped is None:
            from streambus_storage._env.mapped_file import map_file

            self._mapped = map_file(self._owned.handle)
        if self._mapped or not self._pinned:
            self._owned.handle = None

    def file(self) -> ReadFile:
        """Return the segment's file, opening it if necessary.

        Raises:
            CorruptionError: The file is missing.
            StorageIOError: The file cannot be opened.
        """
        file = self._owned.handle
        if file is not None:
            return file
        with self._lock:
            file = self._owned.handle  # another thread may call `evict_handle` at any moment
            if file is None:
                file = self._owned.handle = self._open()
                self._open_files.add(self)
            return file

    def _open(self) -> ReadFile:
        try:
            with translate(self.path, "open"):
                return (
                    self._mapped.reopen()
                    if self._mapped
                    else self._file_system.open_read(self.path)
                )
        except StorageIOError as exc:
            if isinstance(exc.__cause__, FileNotFoundError):
                raise CorruptionError(self.path, 0, MISSING_SEGMENT) from exc
            raise
