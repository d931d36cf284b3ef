"""The controller's failure detector, based on keepalive deadlines. Pure.

A new controller does not know when earlier keepalives arrived, so every broker's timeout starts
when the controller takes over. The previous controller gets only part of the timeout, because it
was already silent during the election.

A broker is *suspected* when its connection broke and its address refuses connections. That
indicates a dead process. A paused or partitioned broker is never suspected: it may still believe
that it leads (`lease`). A suspected broker has a short time left to send a keepalive.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


class FailureDetector:
    """The keepalive deadline of each registered broker.

    Args:
        timeout_s: Seconds without a keepalive after which a broker is considered dead.
        suspect_s: The shorter timeout, in seconds, for a broker whose address refuses connections.
    """

    def __init__(self, timeout_s: float, suspect_s: float) -> None:
        self.timeout_s = timeout_s
        self.suspect_s = min(suspect_s, timeout_s)
        self._deadlines_s: dict[int, float] = {}
        self._epochs: dict[int, int] = {}
        self._fencing: set[int] = set()
        self._contacted: set[int] = set()

    def record_keepalive(self, broker_id: int, now_s: float) -> bool:
        """Record a keepalive; return False if `end` has already decided to fence the broker."""
        if broker_id in self._fencing:
            return False
        self._deadlines_s[broker_id] = now_s + self.timeout_s
        self._contacted.add(broker_id)
        return True

    def is_uncontacted(self, broker_id: int) -> bool:
        """Whether this controller has had no keepalive from the broker, and granted no lease."""
        return broker_id not in self._contacted

    def suspect(self, broker_id: int, now_s: float, remaining_s: float | None = None) -> None:
        """Shorten a suspected broker's deadline to ``remaining_s``; by default to `suspect_s`."""
        deadline_s = self._deadlines_s.get(broker_id)
        if deadline_s is not None:
            remaining_s = self.suspect_s if remaining_s is None else remaining_s
            self._deadlines_s[broker_id] = min(deadline_s, now_s + remaining_s)

    def set_brokers(self, alive: Mapping[int, int], now_s: float) -> None:
        """Set the brokers to monitor; a newly registered broker starts with the full timeout.

        Args:
            alive: The epoch of each registered broker. A new epoch starts a new timeout.
            now_s: The current time in seconds.
        """
        if alive == self._epochs:
            return
        for broker_id in set(self._deadlines_s) - set(alive):
            self._forget(broker_id)
        for broker_id, epoch in alive.items():
            if self._epochs.get(broker_id) != epoch:
                self._forget(broker_id)
                self._deadlines_s[broker_id] = now_s + self.timeout_s
        self._epochs = dict(alive)

    def _forget(self, broker_id: int) -> None:
        self._deadlines_s.pop(broker_id, None)
        self._fencing.discard(broker_id)

    def next_deadline_s(self) -> float:
        """The earliest keepalive deadline; infinity if there is none."""
        return min(self._deadlines_s.values(), default=math.inf)

    def expired_brokers(self, now_s: float) -> list[int]:
        """The brokers whose keepalive deadline has passed, in order."""
        return sorted(each for each, deadline_s in self._deadlines_s.items() if deadline_s <= now_s)

    def end(self, broker_id: int, now_s: float) -> bool:
        """Mark a broker for fencing if its keepalive deadline has passed; return True if so.

        No keepalive extends the registration afterwards: the fencing command may be applied at any
        later time.
        """
        if self._deadlines_s.get(broker_id, now_s + 1) > now_s:
            return False
        self._fencing.add(broker_id)
        return True

    def cancel_fencing(self, broker_id: int, now_s: float) -> None:
        """Resume monitoring a broker after the command to fence it was rejected.

        This undoes `end`. The broker has `suspect_s` seconds to send a keepalive.
        """
        self._fencing.discard(broker_id)
        if broker_id in self._deadlines_s:
            self._deadlines_s[broker_id] = now_s + self.suspect_s

    def clear(self) -> None:
        """Drop all deadlines when this broker steps down as the controller."""
        self._deadlines_s.clear()
        self._epochs.clear()
        self._fencing.clear()
        self._contacted.clear()
