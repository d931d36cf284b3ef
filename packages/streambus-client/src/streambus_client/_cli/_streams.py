"""Standard streams that are closed, full, or have nobody at their other end."""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from contextlib import suppress
from typing import Any


class _ClosedStream(io.TextIOBase):
    """Stands for a standard stream that was closed before the program began."""

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def buffer(self) -> Any:
        """Itself: nothing can be written as bytes either."""
        return self

    def write(self, data: Any) -> int:
        """Fail."""
        del data
        raise OSError(errno.EBADF, f"{self._name} is closed")

    def read(self, size: int | None = -1) -> str:
        """Fail."""
        del size
        raise OSError(errno.EBADF, f"{self._name} is closed")

    def fileno(self) -> int:
        """Fail."""
        raise OSError(errno.EBADF, f"{self._name} is closed")


class _DeafStream(io.TextIOBase):
    """Replaces a closed standard error: messages are dropped, and the command continues."""

    def write(self, text: str) -> int:
        """Forget it."""
        return len(text)


def replace_closed() -> None:
    """Replace closed standard streams with streams that report the problem.

    Their descriptors are taken, or the next socket would get them and be written to as output.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            os.dup2(os.open(os.devnull, os.O_RDWR), number)
            said = "standard input" if name == "stdin" else "standard output"
            setattr(sys, name, _DeafStream() if name == "stderr" else _ClosedStream(said))


def forget_output() -> None:
    """Keep the interpreter from failing once more when it flushes standard output at its end."""
    with suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def reader_is_gone() -> bool:
    """Whether standard output is a pipe or socket that nobody reads any more."""
    if not hasattr(select, "poll"):  # Windows: the next write reports it
        return False
    poll = select.poll()
    try:
        poll.register(sys.stdout.fileno(), 0)
    except OSError:
        return False
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))
