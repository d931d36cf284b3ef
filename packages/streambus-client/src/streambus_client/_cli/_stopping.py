"""SIGTERM, as `timeout`, systemd and Docker send it, ends a command as Ctrl-C does."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from collections.abc import Iterator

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


def _interrupt(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGALRM, _terminate)
    signal.alarm(GRACE_S)
    raise KeyboardInterrupt


def _terminate(*_: object) -> None:
    signal.raise_signal(signal.SIGTERM)
