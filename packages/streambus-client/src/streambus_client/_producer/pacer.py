"""Limits the rate of small requests over all sender threads of a process. Pure.

A sender that always sends at once uses all the CPU time that it can get, at any record rate. Many
such threads take the GIL from the program, and flood brokers and consumers with tiny batches. So a
thread passes through one shared queue after each request. Records that arrive while the thread
waits in the queue make its next request larger.

Rules:
    1. Each request adds a small delay. The thread at the head of the queue may leave once the
       delays of earlier requests have elapsed. Under light load the queue is empty and no delay
       remains, so no thread sleeps.
    2. The next thread is woken only after the head thread has left, and leaving requires the GIL.
       So the queue slows down while threads compete for the GIL, however fast the machine is.
    3. No lock is needed: each queue operation is atomic, and a lost update only omits one request's
       delay.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Generic, TypeVar

Waiter = TypeVar("Waiter")

REQUEST_S = 0.0003
"""The delay that the rate limiter charges for each request, in seconds."""
BATCH_S = 0.00008
"""The additional delay charged for each batch in a request, in seconds."""
CREDIT_S = 0.002
"""The maximum idle time that the rate limiter deducts from later delays, in seconds.

It allows for bursts, because responses that waited for the same fsync arrive together.
"""
DELAY_S_MAX = 0.02
"""The maximum accumulated delay, which is also the longest wait of a single sender thread."""
THROTTLE_S_MAX = 0.25
"""The maximum time that a thread waits in the rate limiter, regardless of its queue position."""


class Pacer(Generic[Waiter]):
    """A rate limiter that queues sender threads, and delays them according to their requests."""

    __slots__ = ("_next_free_at", "_queue")

    def __init__(self) -> None:
        self._next_free_at = -math.inf
        self._queue: deque[Waiter] = deque()

    def enter(self, waiter: Waiter) -> None:
        """Queue a thread whose request has ended."""
        self._queue.append(waiter)

    def ready_at(self, waiter: Waiter) -> float:
        """When a queued thread may leave, in seconds; infinite unless it is the first."""
        return self._next_free_at if self._queue[0] is waiter else math.inf

    def leave(self, waiter: Waiter, batch_count: int, now: float) -> Waiter | None:
        """Dequeue a thread and add its request's delay; return the next thread to wake, if any."""
        next_free_at = max(self._next_free_at, now - CREDIT_S) + REQUEST_S + BATCH_S * batch_count
        self._next_free_at = min(next_free_at, now + DELAY_S_MAX)
        self._queue.remove(waiter)
        try:
            return self._queue[0]
        except IndexError:
            return None

    def clear(self) -> None:
        """Forget all threads, in a forked child."""
        self._queue.clear()
