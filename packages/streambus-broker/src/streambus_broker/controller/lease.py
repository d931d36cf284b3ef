"""How long a broker may lead without hearing from the controller. Pure.

A broker that was paused or cut off cannot know that others were elected in its place. So it leads
only within a *lease*. The lease ends before any other broker can be elected. A broker whose lease
has expired rejects even the requests that were already queued in its socket buffers.

- The controller counts a broker's silence from the moment when its keepalive *arrived*. The broker
  counts its lease from the moment when it *sent* that keepalive, which is earlier.
- A new controller restarts every broker's timeout when it takes over, but the former controller may
  still be responding to keepalives. A lease therefore expires at most one timeout after a majority
  last confirmed the leadership of the controller that granted it. No successor can have been
  elected before that confirmation.
- The controller's own lease lasts half the broker timeout. A new controller waits for this duration
  before fencing its predecessor.
- Timeouts may differ between brokers. Each broker records its timeout in the metadata, and caps its
  lease accordingly. A new controller waits for a broker's recorded timeout before fencing the
  broker, even if the controller's own timeout is shorter.
- Clocks only measure how much time has passed on one machine. They may drift apart by `DRIFT`.

All times are seconds of a monotonic clock: it never jumps, and continues while the machine sleeps.
"""

from __future__ import annotations

import math

DRIFT = 0.1
"""How much faster one broker's clock may run than another's, as a fraction of a lease."""
CONTROLLER_LEASE_FRACTION = 0.5
"""The length of the controller's own lease, as a fraction of the broker timeout.

A new controller waits this long before it fences the previous controller.
"""
LOOKUP_LEASE_S = 0.1
"""How long a leader answers lookups after it has confirmed its metadata: `lookup.confirmation`.

Every release must wait at least this long before it leads an indexed partition.
"""
NEVER_S = -math.inf


class Lease:
    """One broker's lease.

    Attributes:
        until_s: When the lease expires; `NEVER_S` before the first keepalive was answered.
    """

    __slots__ = ("until_s",)

    def __init__(self) -> None:
        self.until_s = NEVER_S

    def renew(self, requested_s: float, lasts_s: float) -> None:
        """Extend the lease from ``requested_s``, the time at which the keepalive was sent.

        A ``lasts_s`` of 0 leaves the lease unchanged.
        """
        if lasts_s > 0:
            self.until_s = max(self.until_s, requested_s + lasts_s * (1 - DRIFT))

    def shorten(self, now_s: float, remaining_s: float) -> None:
        """Cap the lease at ``remaining_s`` from now, because a controller's lease is shorter."""
        self.until_s = min(self.until_s, now_s + remaining_s * (1 - DRIFT))

    def revoke(self) -> None:
        """Revoke the lease: the controller has ended this broker's registration."""
        self.until_s = NEVER_S

    def is_valid(self, now_s: float) -> bool:
        """Whether the broker may act as a leader."""
        return now_s < self.until_s


class ControllerLease:
    """The controller's own lease: when a majority last confirmed its leadership.

    Args:
        timeout_s: Seconds without a keepalive after which a broker is considered dead.
    """

    __slots__ = ("_confirmed_s", "timeout_s")

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._confirmed_s = NEVER_S

    @property
    def own_lease_s(self) -> float:
        """How long the controller may act after a majority has confirmed its leadership.

        A new controller waits this long before it fences the previous controller.
        """
        return self.timeout_s * CONTROLLER_LEASE_FRACTION

    def confirm(self, requested_s: float) -> None:
        """Record a majority's response to a request sent at ``requested_s``, in this term."""
        self._confirmed_s = max(self._confirmed_s, requested_s)

    def on_step_down(self) -> None:
        """Record that this broker is no longer the controller."""
        self._confirmed_s = NEVER_S

    def is_valid(self, now_s: float) -> bool:
        """Whether the controller's own lease is valid, so that it may fence brokers.

        A controller that was paused has missed keepalives, and would fence healthy brokers.
        """
        return now_s < self._confirmed_s + self.own_lease_s

    def grant_duration_s(self, now_s: float) -> float:
        """The lease duration to grant for a keepalive that arrives now; 0 for no lease."""
        return max(0.0, self._confirmed_s + self.timeout_s - now_s)
