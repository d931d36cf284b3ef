"""An exception from a signal handler: at each possible moment, or by real signals."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


class Interrupted(BaseException):
    """Raised by the signal handler; like KeyboardInterrupt, it is not an Exception."""


class Storm:
    """Signals to the main thread, some thousand a second, that raise while `armed`."""

    def __init__(self, seed: int) -> None:
        self.armed = False
        self.raised = 0
        self._random = random.Random(seed)
        self._main = threading.main_thread().ident or 0
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._blow)

    def _handle(self, number: int, frame: object) -> None:
        if self.armed:
            self.armed = False
            self.raised += 1
            raise Interrupted

    def _blow(self) -> None:
        while not self._over.wait(self._random.random() * 0.0005):
            signal.pthread_kill(self._main, signal.SIGUSR1)

    def __enter__(self) -> Storm:
        self._before = signal.signal(signal.SIGUSR1, self._handle)
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self.armed = False
        self._over.set()
        self._thread.join()
        signal.signal(signal.SIGUSR1, self._before)


@contextlib.contextmanager
def interrupted_at(moment: int, *, package: str, deeper: bool = False) -> Iterator[list[int]]:
    """Raise at the n-th moment within the package; yield the remaining moments.

    ``deeper``: also within functions of the standard library that the package calls.
    """
    left = [moment]
    folder = f"{os.sep}{package}{os.sep}"

    def look(frame: Any, event: str, argument: object) -> None:
        if event not in ("call", "c_return"):
            return
        if event == "c_return" and argument.__name__ == "__enter__" and sys.version_info >= (3, 15):
            return  # Python 3.15 reports this event, but runs no handler before the block begins
        callers = (frame, frame.f_back) if deeper else (frame,)
        if any(each and folder in each.f_code.co_filename for each in callers):
            left[0] -= 1
            if not left[0]:
                sys.setprofile(None)
                raise Interrupted

    sys.setprofile(look)
    try:
        yield left
    except Interrupted:
        pass
    finally:
        sys.setprofile(None)
