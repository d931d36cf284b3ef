"""Counters of a broker's load: how long requests queue, and which clients use its time. Pure."""

from __future__ import annotations

from streambus_protocol import NamedTuple

_CLIENTS_MAX = 10_000
_NAME_CHARACTERS_MAX = 100


class WaitClock:
    """Measures the time during which a queue is not empty."""

    __slots__ = ("_since_s", "_total_s")

    def __init__(self) -> None:
        self._total_s = 0.0
        self._since_s: float | None = None

    def update(self, now_s: float, *, is_waiting: bool) -> None:
        """Record the queue's state from now on."""
        self._total_s, self._since_s = self.total_s(now_s), now_s if is_waiting else None

    def total_s(self, now_s: float) -> float:
        """The total so far, including a wait that has not ended."""
        return self._total_s + (0.0 if self._since_s is None else now_s - self._since_s)


class ClientName(NamedTuple):
    """The facts that identify a client; its connections count together."""

    user: str
    client_id: str
    address: str


class ClientTimes:
    """The event loop time of each client since the last sample."""

    def __init__(self) -> None:
        self._used_s: dict[ClientName, float] = {}

    def add(self, user: str, client_id: str, address: str, used_s: float) -> None:
        """Count some time; further clients are ignored if one sample has too many."""
        name = ClientName(user, client_id[:_NAME_CHARACTERS_MAX], address)
        if used_s and (name in self._used_s or len(self._used_s) < _CLIENTS_MAX):
            self._used_s[name] = self._used_s.get(name, 0.0) + used_s

    def take(self) -> dict[ClientName, float]:
        """Return the times, and begin the next sample."""
        used_s, self._used_s = self._used_s, {}
        return used_s
