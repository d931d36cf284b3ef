"""Rotation of the broker's log file: by size, or by another program such as logrotate."""

from __future__ import annotations

import contextlib
import io
import logging
import os
from logging.handlers import RotatingFileHandler


class _RaisingFileHandler(RotatingFileHandler):
    def reopen_if_moved(self) -> None:
        """Reopen the path if the file was renamed or deleted; keep the old file if that fails."""
        if (old := self.stream) is None:  # a rotation failed, and `emit` opens the path
            return
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(self.baseFilename), os.fstat(old.fileno())):
                return
        with contextlib.suppress(OSError):
            self.stream = self._open()
            old.close()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - of the library
        """Raise the error, so that the writer can count the lost line."""
        del record
        raise


class RotatingLog(io.TextIOBase):
    """A stream of lines into ``broker.log``; the previous file is ``broker.log.1``.

    Args:
        path: The file; its directory must exist.
        bytes_max: Size at which it is rotated.
        files_max: The number of rotated files to keep.

    Raises:
        OSError: The file cannot be opened, or `write` fails.
    """

    def __init__(self, path: str, bytes_max: int, files_max: int) -> None:
        self._handler = _RaisingFileHandler(
            path, maxBytes=bytes_max, backupCount=files_max, encoding="utf-8"
        )

    def write(self, text: str) -> int:
        """Write one line; a line is never split across files."""
        line = text.removesuffix("\n")
        self._handler.reopen_if_moved()
        self._handler.emit(logging.LogRecord("", logging.INFO, "", 0, line, None, None))
        return len(text)

    def close(self) -> None:
        """Close the file."""
        if hasattr(self, "_handler"):  # the finalizer also closes a log that failed to open
            self._handler.close()
        super().close()
