"""What differs between operating systems. No other module of this package asks which one runs.

`calls` has ``open``, ``pread``, ``pwrite``, ``pwritev``, ``replace``, ``unlink`` and ``listdir``
with the behaviour of POSIX. It is `os` itself, except on Windows.

On macOS fsync(2) leaves the data in the drive's cache, where a power cut may lose or reorder it.
Only ``F_FULLFSYNC`` flushes that cache (see Apple's fsync(2)).
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from typing import TYPE_CHECKING

try:
    import fcntl
except ImportError:  # pragma: no cover - Windows
    fcntl = None  # type: ignore[assignment]  # missing on Windows

IS_LINUX = sys.platform == "linux"
"""Only Linux has fallocate(2), sync_file_range(2), file leases and ``MADV_WIPEONFORK``."""

IS_POSIX = sys.platform != "win32"
"""Helper processes and the mapping of deleted files need POSIX. Both only save time or handles."""

WAIT_SECONDS_MAX = threading.TIMEOUT_MAX if IS_POSIX else 0.25
"""The longest single wait of a caller's thread for a lock or a thread.

On Windows, Ctrl-C interrupts no such wait (see ``Lock.acquire`` in Python's documentation), so
Python raises ``KeyboardInterrupt`` between two waits.
"""

if TYPE_CHECKING:
    from streambus_storage._env import windows

    calls = os
elif IS_POSIX:
    calls = os
else:  # pragma: no cover - Windows
    from streambus_storage._env import windows

    calls = windows

_UNSUPPORTED = frozenset((errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY))
"""Error numbers meaning that a file system lacks a kind of sync, as some network file systems do.

Any other error is a failed sync, which must not be hidden by falling back to fsync(2).
"""


def is_supported() -> bool:
    """Whether this system has file locks and positioned I/O."""
    return hasattr(calls, "pread") and (hasattr(fcntl, "flock") or not IS_POSIX)


def fsync(descriptor: int, *, data_only: bool = False) -> None:
    """Sync a file or directory. ``data_only`` may skip timestamps, but never the file length.

    Raises:
        OSError: The sync failed.
    """
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:
        try:
            fcntl.fcntl(descriptor, full)
        except OSError as exc:
            if exc.errno not in _UNSUPPORTED:
                raise
        else:
            return
    (getattr(os, "fdatasync", os.fsync) if data_only else os.fsync)(descriptor)


def sync_directory(path: str) -> None:
    """Make the names in a directory durable.

    Raises:
        OSError: The sync failed. ``ENOTSUP`` means that the file system cannot sync directories.
    """
    if IS_POSIX:
        descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0))
    else:  # pragma: no cover - Windows
        descriptor = windows.open_directory(path)
    try:
        fsync(descriptor)
    except OSError as exc:
        if exc.errno not in _UNSUPPORTED:
            raise
        problem = f"the file system at {_mount_point(path)} does not support fsync of a directory"
        raise OSError(errno.ENOTSUP, problem, path) from exc
    finally:
        os.close(descriptor)


def _mount_point(path: str) -> str:
    path = os.path.realpath(path)
    while not os.path.ismount(path) and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return path


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock an open file without waiting; return False if another descriptor holds the lock."""
    if not IS_POSIX:  # pragma: no cover - Windows
        return windows.try_lock(descriptor, shared=shared)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """Release a lock at once.

    Closing the file is not enough. A forked child may hold a duplicate of the descriptor, and
    Windows releases the locks of a closed file only after an unspecified time (see ``LockFileEx``).
    """
    if IS_POSIX:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    else:  # pragma: no cover - Windows
        windows.unlock(descriptor)


def has_ended(pid: int) -> bool:
    """Whether no process has this id."""
    if not IS_POSIX:  # pragma: no cover - there, signal 0 is Ctrl-C (see `os.kill`)
        return windows.has_ended(pid)
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except OverflowError, PermissionError:
        return False
    return False
