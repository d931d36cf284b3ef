"""SIGTERM, as `timeout`, systemd and Docker send it, ends a command as Ctrl-C does."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

GRACE_S = 5
"""How long the clean-up may take. It blocks if a reader of the output or the cluster stalls."""


@contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
    """Turn SIGTERM into `KeyboardInterrupt`; after the clean-up, the signal ends the process.

    A second SIGTERM ends it at once. This does nothing outside the main thread, or if the signal is
    ignored or handled already.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        yield
    finally:
        if signal.signal(signal.SIGTERM, signal.SIG_DFL) is not _interrupt:  # the signal has come
            _terminate()


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Delay the `KeyboardInterrupt` of Ctrl-C or SIGTERM until the block has ended.

    A second signal is not delayed, and neither is the end of `GRACE_S`.
    """
    handlers: dict[int, Callable[[int, FrameType | None], Any]] = {}
    delayed: list[KeyboardInterrupt] = []

    def delay(number: int, frame: FrameType | None) -> None:
        try:
            handlers[number](number, frame)
        except KeyboardInterrupt as interrupt:
            if delayed:
                raise
            delayed.append(interrupt)

    try:
        if threading.current_thread() is threading.main_thread():
            for stop in (signal.SIGINT, signal.SIGTERM):
                if callable(found := signal.getsignal(stop)):
                    handlers[stop] = found
                    signal.signal(stop, delay)
        yield
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) is delay:  # `_interrupt` replaces it
                signal.signal(number, handler)
        if delayed:
            raise delayed[0]


def _interrupt(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGALRM, _terminate)
    signal.alarm(GRACE_S)
    raise KeyboardInterrupt


def _terminate(*_: object) -> None:
    signal.raise_signal(signal.SIGTERM)
