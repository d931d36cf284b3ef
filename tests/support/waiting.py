"""Wait for another thread or process, in real time."""

import asyncio
import time
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
_PAUSE_S_MAX = 0.1


def wait_until(
    condition: Callable[[], T | None],
    what: str = "the condition",
    timeout_s: float = 180,
    *,
    pause_s: float = 0.01,
) -> T:
    """Wait until a condition gives a true value, and return that; fail if it never does.

    A long wait for an expensive condition pauses longer than ``pause_s``, unless that is zero.
    """
    began_s = time.monotonic()
    while True:
        cpu_s = time.thread_time()
        if found := condition():
            return found
        cost_s = time.thread_time() - cpu_s
        waited_s = time.monotonic() - began_s
        assert waited_s < timeout_s, f"{what}: not within {timeout_s:g} s"
        backoff_s = min(50 * cost_s, waited_s / 4, _PAUSE_S_MAX) if pause_s else 0
        time.sleep(max(pause_s, backoff_s))


def run_in_loop(loop, coroutine):
    """Run a coroutine in another thread's event loop, and return its result."""
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result(180)
