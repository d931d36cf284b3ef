"""The lock of a tree's directory."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from streambus_storage._env.filenames import LOCK
from streambus_storage._env.filesystem import RealFileSystem, check_platform, is_flocked
from streambus_storage._env.finalizers import collect_unreferenced, wait_for_close
from streambus_storage._env.os_errors import translate
from streambus_storage.errors import LockedError, StorageIOError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import FileLock, FileSystem


def lock_directory(file_system: FileSystem, directory: str) -> FileLock:
    """Lock a directory for writing, first waiting for any garbage-collected tree there to close.

    Raises:
        LockedError: The directory is already locked.
        StorageIOError, DiskFullError: A file operation failed.
    """
    path = os.path.join(directory, LOCK)
    try:
        return _lock(file_system, directory, path)
    except LockedError:
        if not collect_unreferenced(directory):
            raise
    return _lock(file_system, directory, path)


def is_locked(directory: str | os.PathLike[str], file_system: FileSystem | None = None) -> bool:
    """Report whether a tree is open for writing, without changing a file.

    The check briefly takes the lock, during which a writer cannot open the tree.

    Args:
        directory: The tree's directory; it need not exist.
        file_system: The file system, or None for `RealFileSystem`.

    Raises:
        StorageIOError: A file operation failed.
    """
    files, path = file_system or RealFileSystem(), os.path.join(directory, LOCK)
    check_platform(files)
    with translate(path, "lock"):
        if not files.exists(path):
            return False
        if isinstance(files, RealFileSystem):  # its lock method would write the PID
            return is_flocked(path)
        try:
            files.lock(path).release()
        except BlockingIOError:
            return True
    return False


def _lock(file_system: FileSystem, directory: str, path: str) -> FileLock:
    wait_for_close(directory)
    try:
        with translate(path, "lock"):
            return file_system.lock(path)
    except StorageIOError as exc:
        if isinstance(exc.__cause__, BlockingIOError):
            raise LockedError(path) from exc
        raise
