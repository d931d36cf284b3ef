"""Handles SIGTERM (from `timeout`, systemd or Docker) like Ctrl-C."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

GRACE_S = 5
"""The time limit for cleaning up after SIGTERM.

The clean-up can block if the cluster or the process that reads the output stalls.
"""


@contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
    """Turn SIGTERM into `KeyboardInterrupt`; after the clean-up, the signal ends the process.

    A second SIGTERM ends the process immediately. This context manager does nothing outside the
    main thread, or if the signal is ignored or handled already.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        yield
    finally:
        if signal.signal(signal.SIGTERM, signal.SIG_DFL) is not _interrupt:  # SIGTERM was received
            _terminate()


class InterruptGuard:
    """A context manager that defers a signal's ``KeyboardInterrupt`` until the block exits.

    A second signal takes effect immediately, as does the expiry of the `GRACE_S` clean-up time
    limit.
    """

    def __init__(self) -> None:
        self._is_on = False
        self._delayed: KeyboardInterrupt | None = None

    def __enter__(self) -> None:
        self._is_on = True

    def __exit__(self, *_: object) -> None:
        self._is_on = False
        if self._delayed is not None:
            raise self._delayed

    def handle(self, handler: Callable[..., Any], number: int, frame: FrameType | None) -> None:
        """Call a signal handler, deferring its `KeyboardInterrupt` while inside the block."""
        try:
            handler(number, frame)
        except KeyboardInterrupt as interrupt:
            if not self._is_on or self._delayed is not None:
                raise
            self._delayed = interrupt


@contextmanager
def defer_interrupts() -> Iterator[InterruptGuard]:
    """Install handlers that route Ctrl-C and SIGTERM through a reusable `InterruptGuard`.

    Reinstalling the handlers for each protected block would cost 60 µs each time.
    """
    delay, replaced = InterruptGuard(), []
    try:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM):
                if callable(found := signal.getsignal(number)):
                    own = partial(delay.handle, found)
                    replaced.append((number, found, own))
                    signal.signal(number, own)
        yield delay
    finally:
        for number, found, own in replaced:
            if signal.getsignal(number) is own:  # `_interrupt` replaces it
                signal.signal(number, found)


def _interrupt(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if hasattr(signal, "SIGALRM") and hasattr(signal, "alarm"):  # not on Windows
        signal.signal(signal.SIGALRM, _terminate)
        signal.alarm(GRACE_S)
    raise KeyboardInterrupt


def _terminate(*_: object) -> None:
    signal.raise_signal(signal.SIGTERM)
