"""The callers' use of this broker, counted against their quotas. Pure.

For each limit, a meter stores the time at which the usage so far would be paid off at the allowed
rate. Usage above that rate is a debt, and the client is throttled until the debt is paid off. A
short burst is not throttled.

A consumer that ignores the throttle time cannot be paused for long, or its group session would
expire. It gets responses without records instead, once its debt is large.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.quotas import effective_quota
from streambus_broker.security.principal import BROKER

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.state import ClusterState
    from streambus_broker.security.principal import Principal

BYTES_IN, BYTES_OUT = "bytes_in_per_s", "bytes_out_per_s"
HANDLER, CHANGES = "handler_percent", "changes_per_min"
_PER_S = {BYTES_IN: 1.0, BYTES_OUT: 1.0, HANDLER: 0.01, CHANGES: 1 / 60}
"""The usage per second that one unit of each quota allows, in bytes, CPU seconds or changes."""
_BURST_S = {BYTES_IN: 1.0, BYTES_OUT: 1.0, HANDLER: 1.0, CHANGES: 60.0}
_DEBT_S_MAX = 10.0
"""How far a user may exceed its fetch quota, in seconds, and still receive records."""


class Meter:
    """One user's usage.

    Args:
        limits: The user's quota limits. Usage without a limit is not tracked.
    """

    __slots__ = ("_debt_until_s", "_limits", "limits")

    def __init__(self, limits: Mapping[str, int]) -> None:
        self.limits = limits
        self._limits = {key: (each * _PER_S[key], _BURST_S[key]) for key, each in limits.items()}
        self._debt_until_s = dict.fromkeys(limits, float("-inf"))

    def charge(self, limit: str, amount: float, now_s: float) -> None:
        """Count usage.

        Args:
            limit: The quota limit to charge.
            amount: The usage, in the limit's unit: bytes, CPU seconds or number of changes.
            now_s: Monotonic time.
        """
        if limit in self._limits:
            per_s, burst_s = self._limits[limit]
            paid_s = max(self._debt_until_s[limit], now_s - burst_s)
            self._debt_until_s[limit] = paid_s + amount / per_s

    def charge_response(self, size_bytes: int, now_s: float) -> int:
        """Charge a response to the quota; return the throttle time in ms."""
        self.charge(BYTES_OUT, size_bytes, now_s)
        return self.throttle_time_ms(now_s)

    def withholds_records(self, now_s: float) -> bool:
        """Whether the user is so far over its fetch quota that responses omit records."""
        return self._debt_until_s.get(BYTES_OUT, now_s) - now_s > _DEBT_S_MAX

    def throttle_time_ms(self, now_s: float) -> int:
        """The time until the user is back within all quotas."""
        debt_s = max(self._debt_until_s.values()) - now_s
        return int(debt_s * 1000) + 1 if debt_s > 0 else 0


class Meters:
    """The meters of this broker's callers, made when they are first needed.

    Args:
        state: The metadata, with quotas and roles.
    """

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._meters: dict[str, Meter | None] = {}
        self._cached_config = (state.quotas, state.grants)

    def for_principal(self, caller: Principal | None) -> Meter | None:
        """Return a caller's quota meter; None if the caller has no quota or is a broker."""
        state = self._state
        if not state.quotas or caller is None or caller.kind == BROKER:
            return None
        quotas, grants = self._cached_config
        if quotas is not state.quotas:
            self._meters.clear()
            self._cached_config = (state.quotas, state.grants)
        elif grants is not state.grants:  # keep debts, or users could clear their own
            self._meters = {
                name: meter
                for name, meter in self._meters.items()
                if meter is not None and meter.limits == effective_quota(quotas, state.grants, name)
            }
            self._cached_config = (quotas, state.grants)
        if caller.name not in self._meters:
            limits = effective_quota(state.quotas, state.grants, caller.name)
            self._meters[caller.name] = Meter(limits) if limits else None
        return self._meters[caller.name]
