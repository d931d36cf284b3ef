"""A flag that a fork clears in the child, also if the host forks in C and runs no Python hook.

On Linux the flag is in a page that the kernel clears (``MADV_WIPEONFORK``, see madvise(2)), so a
write can test it without a system call. Elsewhere it compares the process id.
"""

from __future__ import annotations

import contextlib
import mmap
import os

from streambus_storage._env.system import IS_LINUX

_MADV_WIPEONFORK = 18  # from Linux's mman-common.h; the mmap module has no name for it


class ProcessIdFlag:
    """A flag that is set only in the process that has set it."""

    _pid = 0

    def __getitem__(self, _index: int) -> bool:
        return self._pid == os.getpid()

    def __setitem__(self, _index: int, is_set: int) -> None:
        self._pid = os.getpid() if is_set else 0


def new_flag() -> mmap.mmap | ProcessIdFlag:
    """Return a flag that is clear. Use it as ``flag[0]``."""
    if IS_LINUX:
        with contextlib.suppress(OSError):  # before Linux 4.14, or in a sandbox
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            try:
                page.madvise(-1)  # an emulator that accepts this also ignores valid advice
            except OSError:
                page.madvise(_MADV_WIPEONFORK)
                return page
    return ProcessIdFlag()
