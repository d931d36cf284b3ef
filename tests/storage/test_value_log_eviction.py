"""Regression: an intact value was reported corrupt if its file was evicted while being opened.

The reader got no file for the segment, and read the same offset of the table instead.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_storage import RealFileSystem
from streambus_storage._env.open_files import OpenFiles
from streambus_storage._value_log import ValueLogMeta, ValueLogSegment

if TYPE_CHECKING:
    from pathlib import Path


def test_segment_that_is_evicted_at_once_can_be_read(tmp_path: Path) -> None:
    path = tmp_path / "000001.wal"
    path.write_bytes(b"value")
    files = OpenFiles(1)
    wanted, other = (
        ValueLogSegment(RealFileSystem(), str(path), ValueLogMeta(1, 5, 5), deque(), files)
        for _ in range(2)
    )

    class Oldest:
        def evict_handle(self) -> None:  # closing a file lets other threads run
            other.file()

    oldest = Oldest()
    files.add(oldest)
    assert wanted.file().read(0, 5) == b"value"
