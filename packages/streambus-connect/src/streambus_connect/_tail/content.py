"""Reads the content of a file by offset, whether the file is compressed or not."""

from __future__ import annotations

import errno
import os
import zipfile
from importlib import import_module
from typing import TYPE_CHECKING

from streambus_connect._tail.lz4_file import MAGIC, Lz4File
from streambus_connect.errors import ConnectError

if TYPE_CHECKING:
    from typing import IO

SAMPLE_BYTES = 512
"""How many of the first and of the last bytes that were read identify a file."""
_MODULES = {
    (b"\x1f\x8b",): "gzip",
    (b"BZh",): "bz2",
    (b"\xfd7zXZ",): "lzma",
    # pzstd begins with a skippable frame.
    (b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18"): "compression.zstd",
}
"""By signature. They are imported on demand, because Python can be built without them."""
COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".zstd", ".lz4", ".zip", ".Z")


class UnsupportedFileError(ConnectError):
    """A file cannot be split at line feeds."""


def plain_name(path: str) -> str:
    """A path without the suffix that compression has added."""
    return path.rpartition(".")[0] if path.endswith(COMPRESSED) else path


def _decompress(raw: IO[bytes]) -> IO[bytes] | Lz4File:
    """Select the format by content, since logrotate can name any compressor's output ``.gz``."""
    raw.seek(0)
    if not (start := os.pread(raw.fileno(), 8, 0)):
        return raw
    if start.startswith(MAGIC):
        return Lz4File(raw)
    if start.startswith(b"PK"):
        with zipfile.ZipFile(raw) as archive:
            members = [each for each in archive.infolist() if not each.is_dir()]
            if len(members) != 1:
                raise UnsupportedFileError(f"it has {len(members)} files instead of one")
            return archive.open(members[0])
    for signatures, module in _MODULES.items():
        if start.startswith(signatures):
            stream: IO[bytes] = import_module(module).open(raw)
            return stream
    raise UnsupportedFileError("its format is not gzip, bzip2, xz, zstd, lz4 or zip")


class Archive:
    """A compressed file. It keeps the bytes around the last read, since a rewind starts over."""

    def __init__(self, path: str, descriptor: int) -> None:
        self._path = path
        self._raw = os.fdopen(descriptor, "rb", closefd=False)
        self._stream: IO[bytes] | Lz4File | None = None
        self._head = self._window = b""
        self._start = 0  # of the window, which ends at the stream's position

    def close(self) -> None:
        """Release the buffers. The descriptor stays open."""
        if self._stream:
            self._stream.close()
        self._raw.close()

    def pread(self, size: int, offset: int) -> bytes:
        """Read like `os.pread`, or raise `UnsupportedFileError`."""
        try:
            if self._stream is None:
                self._stream = _decompress(self._raw)
                self._head = self._window = self._stream.read(SAMPLE_BYTES)
            return self._read(self._stream, offset, offset + size)
        except Exception as error:  # each library has its own classes for damaged input
            if self._stream and self._stream is not self._raw:
                self._stream.close()
            self._stream, self._start = None, 0  # its position is unknown, so the next read rewinds
            if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
                raise  # EINVAL comes from a seek to a damaged offset in a zip file
            raise UnsupportedFileError(f"{self._path} cannot be decompressed ({error})") from error

    def _read(self, stream: IO[bytes] | Lz4File, offset: int, stop: int) -> bytes:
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
