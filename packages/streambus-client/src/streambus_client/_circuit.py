"""A circuit breaker for each broker address. Pure.

*Closed*: requests are sent to the broker. After `FAILURES_MAX` failures in a row the circuit is
*open*. Requests then fail at once, so the client tries other brokers. The circuit stays open longer
each time it opens. After that delay it is *half open*: one connection is tried, and a response
closes the circuit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._types import BrokerCircuit

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._addresses import Address
    from streambus_client._backoff import Backoff
    from streambus_client._types import CircuitState

FAILURES_MAX = 3
TRIAL_S = 1.0
"""How long a half-open circuit waits for its trial connection before it allows another."""


class _Circuit:
    __slots__ = ("backoff", "failures", "reason", "trial_until", "until")

    def __init__(self, backoff: Backoff) -> None:
        self.backoff = backoff
        self.failures = 0
        self.reason = ""
        self.until = self.trial_until = 0.0


class CircuitBreakers:
    """The circuit breakers of failing brokers; healthy brokers have no entry.

    Args:
        backoff: creates the backoff that sets how long a circuit stays open.

    Attributes:
        failing: the circuit of each failing broker.
    """

    def __init__(self, backoff: Callable[[], Backoff]) -> None:
        self._backoff = backoff
        self.failing: dict[Address, _Circuit] = {}

    def rejection_reason(self, address: Address, now: float) -> str | None:
        """Why a connection to this broker is not allowed now; None if it is allowed.

        If it is allowed, the caller must connect, and report the result to this object.
        """
        circuit = self.failing.get(address)
        if circuit is None or circuit.failures < FAILURES_MAX:
            return None
        if now >= circuit.until and now >= circuit.trial_until:
            circuit.trial_until = now + TRIAL_S
            return None
        return f"{circuit.reason} ({circuit.failures} times in a row; circuit breaker open)"

    def cancel_trial(self, address: Address) -> None:
        """Allow a new trial connection for a half-open circuit.

        Call this if the previous trial was ended by an error unrelated to the broker.
        """
        circuit = self.failing.get(address)
        if circuit is not None:
            circuit.trial_until = 0.0

    def record_failure(self, address: Address, reason: str, now: float) -> None:
        """Record a failure to connect, or a disconnect while awaiting a response."""
        circuit = self.failing.get(address)
        if circuit is None:
            circuit = self.failing[address] = _Circuit(self._backoff())
        circuit.failures += 1
        circuit.reason = reason
        circuit.trial_until = 0.0
        if circuit.failures >= FAILURES_MAX:
            circuit.until = now + circuit.backoff.next_wait_s()

    def record_success(self, address: Address) -> None:
        """Record a response from the broker, which closes its circuit."""
        self.failing.pop(address, None)

    def state(self, address: Address, now: float) -> CircuitState:
        """The state of one broker's circuit."""
        circuit = self.failing.get(address)
        if circuit is None or circuit.failures < FAILURES_MAX:
            return "closed"
        return "open" if now < circuit.until else "half_open"

    def states(self, now: float) -> tuple[BrokerCircuit, ...]:
        """The circuits of all failing brokers."""
        found = []
        for address, circuit in sorted(self.failing.copy().items()):
            state = self.state(address, now)
            wait_s = max(circuit.until - now, 0.0)
            found.append(
                BrokerCircuit(str(address), state, circuit.failures, circuit.reason, wait_s)
            )
        return tuple(found)
