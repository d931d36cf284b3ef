"""Reads a COPY ahead into a temporary file, so that its lock ends before its rows are used."""

from __future__ import annotations

import shutil
import tempfile
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator

BYTES_MAX = 1024**3
_MEMORY_BYTES, _CHUNK_BYTES = 16 * 1024**2, 64 * 1024


def _room_bytes() -> int:
    with suppress(OSError):  # a container may have no writable folder
        return max(shutil.disk_usage(tempfile.gettempdir()).free // 2, _MEMORY_BYTES)
    return _MEMORY_BYTES


def spooled(chunks: Iterator[list[bytes]]) -> Iterator[list[bytes]]:
    """Yield empty chunks until all lines are read or the file is full, and then the lines."""
    room_bytes, surplus = min(BYTES_MAX, _room_bytes()), []
    try:
        with tempfile.SpooledTemporaryFile(_MEMORY_BYTES) as file:
            for lines in chunks:
                if file.tell() + len(data := b"".join(lines)) > room_bytes:
                    surplus = lines
                    break
                file.write(data)
                yield []
            file.seek(0)
            while lines := file.readlines(_CHUNK_BYTES):
                yield lines
    except OSError as error:
        raise OutageError(f"the temporary file under TMPDIR has failed: {error}") from error
    yield surplus
    yield from chunks
