"""Limits the rate of small requests over all sender threads of a process. Pure.

A sender that always sends at once uses all the CPU time that it can get, at any record rate. Many
such threads take the GIL from the program, and flood brokers and consumers with tiny batches. So
each request is charged to one shared budget, and its thread rests until the charge is paid off.
Records that arrive meanwhile make the next request larger. Under light load, the charge is paid off
before the response arrives.
"""

from __future__ import annotations

import math

REQUEST_S = 0.0005
"""The charge for a request."""
BATCH_S = 0.0001
"""The charge for each of its batches."""
REST_S_MAX = 0.1
"""The longest time from a request to the end of its thread's rest."""


class Pacer:
    """The shared budget. It needs no lock: a lost update only forgives one charge."""

    __slots__ = ("_paid_at",)

    def __init__(self) -> None:
        self._paid_at = -math.inf

    def charge(self, batch_count: int, sent_at: float) -> float:
        """Charge a request; return when its thread may send the next one, in seconds."""
        paid_at = max(self._paid_at, sent_at) + REQUEST_S + BATCH_S * batch_count
        self._paid_at = paid_at = min(paid_at, sent_at + REST_S_MAX)
        return paid_at
