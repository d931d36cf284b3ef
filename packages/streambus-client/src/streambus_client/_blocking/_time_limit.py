"""The time limit of a thread's current call, which shortens every wait inside that call."""

from __future__ import annotations

import math
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_client.runtime.clocks import monotonic

if TYPE_CHECKING:
    from collections.abc import Iterator


class _CurrentCall(threading.local):
    deadline: float | None = None


current_call = _CurrentCall()


@contextmanager
def time_limit(timeout_s: float) -> Iterator[None]:
    """Limit the waits of this thread inside the block."""
    outer = current_call.deadline
    try:
        current_call.deadline = monotonic() + timeout_s
        yield
    finally:
        current_call.deadline = outer


def limited_s(timeout_s: float = math.inf) -> float:
    """A timeout, shortened to the time that the current call has left."""
    deadline = current_call.deadline
    return timeout_s if deadline is None else min(timeout_s, max(deadline - monotonic(), 0.0))
