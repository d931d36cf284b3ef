"""The file system interface that the file storage uses.

Rules:

- Nothing is durable until it was synced: a file's bytes by :meth:`AppendFile.sync`, a name (a file
  created, renamed or removed) by :meth:`FileSystem.sync_directory` of its directory.
- Every failure is an :class:`OSError`. The caller must treat a failed sync as final. The kernel may
  have dropped the dirty pages, and a second sync that succeeds says nothing about them.
- Paths are ``str``, as in :mod:`os`.

:class:`RealFileSystem` uses the operating system. ``streambus_raft.testing.SimulatedFileSystem``
simulates a power cut at any call that a test chooses.
"""

from __future__ import annotations

import contextlib
import os
from typing import Protocol, runtime_checkable

from streambus_raft._storage.fsync import fsync

try:
    import fcntl
except ImportError:  # pragma: no cover - no such module on Windows: two openers are not told apart
    fcntl = None  # type: ignore[assignment]  # missing on Windows


@runtime_checkable
class AppendFile(Protocol):
    """A file that only grows."""

    def write(self, data: bytes) -> None:
        """Append all of ``data``. A failure may leave it partially written."""

    def sync(self) -> None:
        """Make all bytes written so far durable. Never retry a failed sync."""

    def close(self) -> None:
        """Close the file without a sync. Closing twice is harmless."""


class DirectoryLock(Protocol):
    """A lock on a directory. The operating system releases it when the process ends."""

    def release(self) -> None:
        """Release the lock. Releasing twice is harmless."""


@runtime_checkable
class FileSystem(Protocol):
    """The file operations that the file storage needs. Several threads may use different files."""

    def make_directory(self, path: str) -> None:
        """Create the directory and its parents, if they do not exist."""

    def list_directory(self, path: str) -> list[str]:
        """List the names in a directory, sorted; none if it does not exist."""

    def open_append(self, path: str) -> AppendFile:
        """Open a file for appending; create it if it does not exist."""

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read up to ``length`` bytes from ``offset``; fewer only at the end of the file."""

    def size(self, path: str) -> int:
        """Return the file's size in bytes. Raises ``FileNotFoundError`` if it does not exist."""

    def truncate(self, path: str, size: int) -> None:
        """Durably truncate the file to ``size`` bytes."""

    def rename(self, source: str, target: str) -> None:
        """Rename the file atomically, replacing any existing target."""

    def unlink(self, path: str) -> None:
        """Remove the file, if it exists."""

    def sync_directory(self, path: str) -> None:
        """Make creations, renames and removals in this directory durable."""

    def lock(self, path: str) -> DirectoryLock:
        """Take the lock file at ``path``; ``BlockingIOError`` if another opener holds it."""


class RealFileSystem:
    """The ``FileSystem`` implementation that uses the operating system."""

    def make_directory(self, path: str) -> None:
        os.makedirs(path, 0o770, exist_ok=True)

    def list_directory(self, path: str) -> list[str]:
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def open_append(self, path: str) -> AppendFile:
        return _RealAppendFile(path)

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with open(path, "rb", buffering=0) as file:
            if offset:
                file.seek(offset)
            if length is None:
                return file.readall()
            parts: list[bytes] = []
            while length > 0:
                part = file.read(length)
                if not part:
                    break
                parts.append(part)
                length -= len(part)
            return parts[0] if len(parts) == 1 else b"".join(parts)

    def size(self, path: str) -> int:
        return os.stat(path).st_size

    def truncate(self, path: str, size: int) -> None:
        with open(path, "r+b", buffering=0) as file:
            file.truncate(size)
            fsync(file.fileno())

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def unlink(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)

    def sync_directory(self, path: str) -> None:
        if os.name == "nt":  # pragma: no cover - a directory cannot be opened there
            return
        descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0))
        try:
            fsync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: str) -> DirectoryLock:
        return _RealLock(path)


class _RealAppendFile:
    __slots__ = ("_descriptor",)

    def __init__(self, path: str) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | getattr(os, "O_CLOEXEC", 0)
        self._descriptor = os.open(path, flags | getattr(os, "O_BINARY", 0), 0o600)

    def write(self, data: bytes) -> None:
        written = os.write(self._descriptor, data)
        if written == len(data):
            return
        rest = memoryview(data)[written:]  # a short write: a nearly full disk or a signal
        while rest:
            rest = rest[os.write(self._descriptor, rest) :]

    def sync(self) -> None:
        fsync(self._descriptor, data_only=True)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class _RealLock:
    __slots__ = ("_descriptor",)

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        if fcntl is None:  # pragma: no cover - as above: Windows
            return
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.release()
            raise

    def release(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
