"""sync_file_range(2), which starts writeback, and the check that it will not block.

The call does not wait for the disk's write, but it does wait for room in the device's request
queue. If another file's writes fill the queue of a stalled disk, it blocks until the stall ends.
"""

from __future__ import annotations

import functools
import os
from typing import TYPE_CHECKING, Any

from streambus_storage._env.system import IS_LINUX

if TYPE_CHECKING:
    from collections.abc import Callable

_DEVICES = "/sys/dev/block"
_START_WRITING = 2
"""SYNC_FILE_RANGE_WRITE of fcntl.h."""


@functools.cache
def _system_call() -> Callable[[int, int, int, int], int] | None:
    """Look up sync_file_range in the C library, importing ctypes lazily; None if unavailable."""
    if not IS_LINUX:  # pragma: no cover - other systems
        return None
    try:
        import ctypes

        function: Any = ctypes.CDLL(None).sync_file_range
    except ImportError, OSError, AttributeError:  # pragma: no cover - Linux has it
        return None
    function.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
    call: Callable[[int, int, int, int], int] = function
    return call


def start_writing(fd: int, offset: int, length: int) -> None:
    """Start to write a range to the disk, if the system can. The file's sync reports any error."""
    if (call := _system_call()) is not None:
        call(fd, offset, length, _START_WRITING)


def open_request_counts(fd: int) -> int:
    """Open the counts of requests in flight on a file's disk; -1 if there are no reliable counts.

    Only a device with a request queue of its own has them. A logical volume or a RAID array can be
    idle while the disk below it is not, and a network file system has no device.
    """
    if not IS_LINUX:  # pragma: no cover - other systems
        return -1
    try:
        number = os.fstat(fd).st_dev
        device = f"{_DEVICES}/{os.major(number)}:{os.minor(number)}"
        if os.path.exists(f"{device}/partition"):
            device += "/.."
        if not os.path.isdir(f"{device}/mq"):
            return -1
        return os.open(f"{device}/inflight", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return -1


def is_disk_idle(counts_fd: int) -> bool:
    """Whether the disk of `open_request_counts` has no read and no write in flight."""
    try:
        return counts_fd >= 0 and os.pread(counts_fd, 64, 0).split() == [b"0", b"0"]
    except OSError:
        return False
