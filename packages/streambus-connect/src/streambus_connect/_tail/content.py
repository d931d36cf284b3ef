"""Reads the content of a file by offset, whether the file is compressed or not."""

from __future__ import annotations

import os
from importlib import import_module
from typing import TYPE_CHECKING

from streambus_connect.errors import ConnectError

if TYPE_CHECKING:
    from typing import BinaryIO

SAMPLE_BYTES = 512
"""How many of the first and of the last bytes that were read identify a file."""
_MODULES = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma"}
"""They are imported on demand, because Python can be built without them."""
COMPRESSED = (*_MODULES, ".zst", ".lz4", ".zip", ".Z")


class UnsupportedFileError(ConnectError):
    """A file cannot be split at line feeds."""


def plain_name(path: str) -> str:
    """A path without the suffix that compression has added."""
    return path.rpartition(".")[0] if path.endswith(COMPRESSED) else path


class Archive:
    """A compressed file. It keeps the bytes around the last read, since a rewind starts over."""

    def __init__(self, path: str, descriptor: int) -> None:
        self._path = path
        self._raw = os.fdopen(descriptor, "rb", closefd=False)
        self._stream: BinaryIO | None = None
        self._head = self._window = b""
        self._start = 0  # of the window, which ends at the stream's position

    def close(self) -> None:
        """Release the buffers. The descriptor stays open."""
        if self._stream:
            self._stream.close()
        self._raw.close()

    def pread(self, size: int, offset: int) -> bytes:
        """Read like `os.pread`, or raise `UnsupportedFileError`."""
        if (module := _MODULES.get(self._path.removeprefix(plain_name(self._path)))) is None:
            raise UnsupportedFileError(f"{self._path} is not compressed with gzip, bzip2 or xz")
        try:
            if self._stream is None:
                stream: BinaryIO = import_module(module).open(self._raw)
                self._stream = stream
                self._head = self._window = stream.read(SAMPLE_BYTES)
            return self._read(self._stream, offset, offset + size)
        except Exception as error:  # each library has its own classes for damaged input
            if isinstance(error, OSError) and error.errno:
                raise
            raise UnsupportedFileError(f"{self._path} cannot be decompressed ({error})") from error

    def _read(self, stream: BinaryIO, offset: int, stop: int) -> bytes:
        if stop <= SAMPLE_BYTES:
            return self._head[offset:stop]
        start, end = max(offset - SAMPLE_BYTES, 0), self._start + len(self._window)
        if not self._start <= offset <= end:
            self._start = stream.seek(start)
            self._window = stream.read(stop - start)
        elif stop > end:
            start = max(start, self._start)
            self._window = self._window[start - self._start :] + stream.read(stop - end)
            self._start = start
        return self._window[offset - self._start : stop - self._start]
