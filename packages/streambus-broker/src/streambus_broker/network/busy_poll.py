"""Busy-polls briefly after a request, because the next request often follows at once.

A client that sends one record at a time sends its next request within tens of microseconds of a
response. If the loop sleeps by then, waking it and its core takes longer than the request itself.
On two virtual cores, a busy poll cut a round trip from 75 µs to 43. It also used less CPU time,
because sleeping and waking cost the kernel as much as polling does. Hypervisors call this technique
halt polling.

Rules:

- Bounded: the loop stays awake for `busy_poll_us` after the last request, by default 50.
- Disabled if the process has only one core: a busy poll would keep the client from sending.
- If a busy poll finds no request, polling is skipped after the next `BACKOFF_REQUESTS` requests. So
  when requests are infrequent, only about one in thirty is followed by a poll.
- Other event loop callbacks and other threads keep running during a busy poll.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

BACKOFF_REQUESTS = 30


class BusyPoll:
    """Keeps the event loop from sleeping for a moment after a request.

    Args:
        call_soon: The event loop's ``call_soon``.
        clock_ns: A monotonic clock that is real even if the loop's clock is simulated.
        poll_ns: How long to stay awake; 0 for never.

    Attributes:
        last_ns: When the last request was served; set by the connection.
        may_begin: Whether `begin` should be called after a request.
    """

    __slots__ = (
        "_backoff_count",
        "_began_ns",
        "_call_soon",
        "_clock_ns",
        "_poll_ns",
        "last_ns",
        "may_begin",
    )

    def __init__(
        self, call_soon: Callable[..., object], clock_ns: Callable[[], int], poll_ns: int
    ) -> None:
        self._call_soon = call_soon
        self._clock_ns = clock_ns
        self._poll_ns = poll_ns
        self._began_ns = 0
        self._backoff_count = 0
        self.last_ns = 0
        self.may_begin = poll_ns > 0

    def begin(self) -> None:
        """Start polling, unless a recent poll found no request."""
        if self._backoff_count:
            self._backoff_count -= 1
            return
        self.may_begin = False
        self._began_ns = self.last_ns
        self._call_soon(self._poll_again)

    def _poll_again(self) -> None:
        """Poll for one more loop iteration, or let the loop sleep."""
        if self._clock_ns() - self.last_ns < self._poll_ns:
            self._call_soon(self._poll_again)
            return
        self.may_begin = True
        if self.last_ns == self._began_ns:
            self._backoff_count = BACKOFF_REQUESTS
