"""The lock of a tree's directory."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from streambus_storage._env.filenames import LOCK
from streambus_storage._env.filesystem import RealFileSystem, check_platform, is_flocked
from streambus_storage._env.finalizers import await_dropped, collect_dropped
from streambus_storage._env.os_errors import translate
from streambus_storage.errors import LockedError, StorageIOError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import FileLock, FileSystem


def lock_directory(file_system: FileSystem, directory: str) -> FileLock:
    """Lock a directory for writing; a tree that was dropped in it is waited for.

    Raises:
        LockedError: It is locked already.
        StorageIOError, DiskFullError: The system refused.
    """
    path = os.path.join(directory, LOCK)
    try:
        return _lock(file_system, directory, path)
    except LockedError:
        if not collect_dropped(directory):
            raise
    return _lock(file_system, directory, path)


def is_locked(directory: str | os.PathLike[str], file_system: FileSystem | None = None) -> bool:
    """Report whether a tree is open for writing, without changing a file.

    The check holds the lock for a moment, in which a writer cannot open the tree.

    Args:
        directory: The tree's directory; it need not exist.
        file_system: Where it lies; None for the real one.

    Raises:
        StorageIOError: The system refused.
    """
    files, path = file_system or RealFileSystem(), os.path.join(directory, LOCK)
    check_platform(files)
    with translate(path, "lock"):
        if not files.exists(path):
            return False
        if isinstance(files, RealFileSystem):  # its lock would write the process id
            return is_flocked(path)
        try:
            files.lock(path).release()
        except BlockingIOError:
            return True
    return False


def _lock(file_system: FileSystem, directory: str, path: str) -> FileLock:
    await_dropped(directory)
    try:
        with translate(path, "lock"):
            return file_system.lock(path)
    except StorageIOError as exc:
        if isinstance(exc.__cause__, BlockingIOError):
            raise LockedError(path) from exc
        raise
