"""Keeps a file readable after another process deletes it, without holding a descriptor.

A memory mapping keeps a file's content as a descriptor does, but does not count against the
descriptor limit. It is read only once the file is gone, because a disk error in a mapping raises
SIGBUS.

Windows cannot delete a mapped file (see ``DeleteFileW``), so there the descriptor stays open.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref

from streambus_storage._env.filesystem import ReadFile, RealReadFile
from streambus_storage._env.system import IS_POSIX

MAPPINGS_MAX = 48_000
"""Linux allows a process 65,530 mappings by default, and the allocator needs some of them."""

_mappings: weakref.WeakSet[MappedFile] = weakref.WeakSet()


class MappedFile:
    """`ReadFile` on a mapping, which lasts until this object is garbage-collected."""

    def __init__(self, path: str, mapping: mmap.mmap, status: os.stat_result) -> None:
        self.path = path
        self._mapping = mapping
        self._status = status
        _mappings.add(self)

    def reopen(self) -> ReadFile:
        """Open the file again, or return the mapping if the file was deleted or replaced."""
        with contextlib.suppress(FileNotFoundError):
            file = RealReadFile(self.path)
            if os.path.samestat(os.fstat(file.fileno()), self._status):
                return file
            file.close()
        return self

    def read(self, offset: int, length: int) -> bytes:
        """See `ReadFile.read`."""
        return self._mapping[offset : offset + length] if offset >= 0 < length else b""

    def size(self) -> int:
        """See `ReadFile.size`."""
        return self._status.st_size

    def prefetch(self) -> None:
        """Do nothing: the system reads ahead in a mapping."""

    def close(self) -> None:
        """Do nothing: the mapping is the last reference to the file's content."""


def map_file(file: ReadFile | None) -> MappedFile | None:
    """Map an open file; return None if its file system or the process's limits forbid that."""
    if not IS_POSIX or not isinstance(file, RealReadFile) or len(_mappings) >= MAPPINGS_MAX:
        return None
    try:
        status = os.fstat(file.fileno())
        mapping = mmap.mmap(file.fileno(), status.st_size, prot=mmap.PROT_READ, trackfd=False)
    except OSError, ValueError:  # ValueError: the file is empty
        return None
    return MappedFile(file.path, mapping, status)
