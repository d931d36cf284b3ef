"""Preallocates disk space beyond the end of a file with fallocate(2).

`os.posix_fallocate` makes the file longer, so recovery would have to distinguish written from
unwritten bytes. The system call can keep the file length unchanged.
"""

from __future__ import annotations

import errno
import functools
import os
from typing import TYPE_CHECKING, Any

from streambus_storage._env.system import IS_LINUX

if TYPE_CHECKING:
    from collections.abc import Callable

_KEEP_SIZE = 1
"""FALLOC_FL_KEEP_SIZE of linux/falloc.h."""

_UNSUPPORTED = frozenset((errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV))


@functools.cache
def _system_call() -> Callable[[int, int, int, int], int] | None:
    """Look up fallocate in the C library, importing ctypes lazily; None if unavailable."""
    if not IS_LINUX:  # pragma: no cover - other systems
        return None
    try:
        import ctypes

        function: Any = ctypes.CDLL(None, use_errno=True).fallocate
    except ImportError, OSError, AttributeError:  # glibc and musl have it, but ctypes is optional
        return None
    function.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
    function.restype = ctypes.c_int

    def call(fd: int, mode: int, offset: int, length: int) -> int:
        while function(fd, mode, offset, length):
            number = ctypes.get_errno()
            if number != errno.EINTR:  # pragma: no branch - a signal in this very moment
                return number
        return 0

    return call


def allocate(fd: int, path: str, length: int) -> bool:
    """Preallocate the first ``length`` bytes; return False if the platform cannot.

    Raises:
        OSError: The disk is full or failing.
    """
    call = _system_call()
    number = errno.ENOSYS if call is None else call(fd, _KEEP_SIZE, 0, length)
    if number and number not in _UNSUPPORTED:
        raise OSError(number, os.strerror(number), path)
    return not number
