"""The files of the write-ahead log, opened for replay."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_storage._env.filenames import segment_path
from streambus_storage._env.os_errors import translate
from streambus_storage._manifest.manifest import read_file
from streambus_storage.errors import CorruptionError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import FileSystem, ReadFile
    from streambus_storage._manifest.format import Segment


class LogFiles:
    """Caches segment contents, because replay looks ahead into later segments."""

    def __init__(self, file_system: FileSystem, directory: str) -> None:
        self._file_system = file_system
        self._directory = directory
        self._contents: dict[int, bytes] = {}
        self._pinned: dict[int, tuple[ReadFile, int]] = {}

    def __enter__(self) -> LogFiles:
        return self

    def __exit__(self, *exc: object) -> None:
        for file, _ in self._pinned.values():
            file.close()
        self._pinned.clear()

    def pin(self, segments: list[Segment]) -> list[int]:
        """Open segments now, so that they stay readable if the writer unlinks them.

        Records appended from now on are not read.

        Returns:
            Their lengths, newest segment first. Measuring in this order ensures that the visible
            records have no gap between segments.

        Raises:
            StorageIOError: A file is missing, or cannot be opened.
        """
        for segment in reversed(segments):
            path = self.path(segment)
            with translate(path, "open"):
                file = self._file_system.open_read(path)
                self._pinned[segment.number] = file, file.size()
        return [length for _, length in self._pinned.values()]

    def path(self, segment: Segment) -> str:
        """Return the path of a segment."""
        return segment_path(self._directory, segment.number)

    def read(self, segment: Segment, offset: int, length: int | None = None) -> bytes:
        """Read up to ``length`` bytes of a held segment, from ``offset`` on.

        Raises:
            StorageIOError: The file cannot be read.
        """
        file, size = self._pinned[segment.number]
        left = max(0, size - offset)
        with translate(file.path, "read"):
            return file.read(offset, left if length is None else min(length, left))

    def get(self, segment: Segment) -> bytes:
        """Return a segment's content and cache it.

        Raises:
            CorruptionError: The file is missing.
            StorageIOError: The file cannot be read.
        """
        data = self._contents.get(segment.number)
        if data is None:
            path = self.path(segment)
            if segment.number in self._pinned:
                data = self.read(segment, 0)
            elif self._file_system.exists(path):
                data = read_file(self._file_system, path)
            else:
                raise CorruptionError(path, 0, "a segment of the write-ahead log is missing")
            self._contents[segment.number] = data
        return data

    def pop(self, segment: Segment) -> bytes:
        """Return a segment's content and remove it from the cache; raises as `get`."""
        data = self.get(segment)
        del self._contents[segment.number]
        return data
