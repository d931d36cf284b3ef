"""A timeout that many tasks share, with one timer for all of them.

`asyncio.timeout` starts and cancels a timer for each use. That costs 2% of a metadata change. Equal
timeouts expire in the order in which they start, so one timer is enough.
"""

from __future__ import annotations

import asyncio
from typing import Any

_DELAY_S_MIN = 0.001
"""The minimum timer delay: uvloop rounds a shorter delay to zero, and the timer would spin."""


class SharedTimeout:
    """A context manager like `asyncio.timeout`. Create it on the event loop that uses it.

    Several tasks may use the context manager concurrently, but it is not reentrant.

    Args:
        limit_s: The timeout for each use, in seconds.

    Raises:
        TimeoutError: On exit from the context, if the timeout expired and cancelled the task.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._loop = asyncio.get_running_loop()
        self._deadlines_s: dict[Any, float] = {}  # by task, the earliest first
        self._cancelling: dict[Any, int] = {}  # how often each task was cancelled before
        self._has_timer = False

    def __enter__(self) -> None:
        loop = self._loop
        task: Any = asyncio.current_task(loop)
        self._cancelling[task] = task.cancelling()
        self._deadlines_s[task] = loop.time() + self._limit_s
        if not self._has_timer:
            self._has_timer = True
            loop.call_later(self._limit_s, self._cancel_expired)

    def __exit__(self, kind: object, error: BaseException | None, _trace: object) -> None:
        if kind is GeneratorExit:  # the event loop has ended
            return
        task: Any = asyncio.current_task(self._loop)
        before, is_expired = self._cancelling.pop(task), self._deadlines_s.pop(task, None) is None
        if is_expired and task.uncancel() <= before and kind is asyncio.CancelledError:
            raise TimeoutError from error

    def _cancel_expired(self) -> None:
        now_s = self._loop.time()
        for task, deadline_s in list(self._deadlines_s.items()):
            if deadline_s > now_s:
                self._loop.call_later(max(deadline_s - now_s, _DELAY_S_MIN), self._cancel_expired)
                return
            del self._deadlines_s[task]
            task.cancel()
        self._has_timer = False
