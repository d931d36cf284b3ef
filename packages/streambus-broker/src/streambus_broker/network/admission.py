"""Connection limits: in total, per address, and on the rate of new connections. Pure.

Clients may share a machine with another broker, and only the handshake distinguishes them. So each
broker's address has reserved slots beyond every limit. A connection keeps a reserved slot only if
its handshake identifies a broker.

Kafka has no per-address limits by default, so a number of Kafka connections are exempt from them.
The other slots remain protected: one address cannot lock out all clients.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

PEER_CONNECTIONS = 16
"""The reserve of connections for each other broker."""
_RATE_WINDOW_S = 10.0
"""How many seconds' worth of a ``connection_creation_rate`` quota may be used at once."""


@dataclass(slots=True, eq=False)
class IncomingConnection:
    """A new connection.

    Attributes:
        address: The client's IP address.
        exceeds: The name of the exceeded limit if the connection uses a reserved slot; else empty.
    """

    address: str
    exceeds: str = ""


@dataclass(slots=True, eq=False, repr=False)
class _AddressQuota:
    open_count: int = 0
    exempt_count: int = 0
    tokens: float = 0.0
    filled_s: float = 0.0
    paid_s: float = float("-inf")  # when its connections are paid off at its quota's rate


@dataclass(slots=True, eq=False, repr=False)
class ConnectionQuotas:
    """Counts connections and decides on new ones.

    Attributes:
        connections_max: The limit on all connections.
        per_address_max: The limit on open connections from one address; also the largest burst of
            new connections from that address.
        new_per_s_max: New connections per second from one address, in the long run.
        exempt_slots: How many more Kafka connections may bypass the two per-address limits.
        open_count: The number of open connections, except those in reserved slots.
        peers: The address at which each other broker was last reached, by node id.
    """

    connections_max: int
    per_address_max: int
    new_per_s_max: int
    exempt_slots: int = 0
    open_count: int = 0
    peers: dict[int, str] = field(default_factory=dict)
    _addresses: dict[str, _AddressQuota] = field(default_factory=dict)
    _reserved: Counter[str] = field(default_factory=Counter)
    _rates: dict[str, float] = field(default_factory=dict)

    def set_rates(self, rates: dict[str, float]) -> None:
        """Apply the ``connection_creation_rate`` quotas, by address; "" is the default."""
        self._rates = rates

    def try_admit(self, address: str, now_s: float, *, is_native: bool = True) -> str:
        """Admit a connection, or return the limit that it exceeds.

        Args:
            address: The client's IP address.
            now_s: Monotonic time.
            is_native: False for a connection to the Kafka port.

        Returns:
            An empty string if the connection is admitted (`release` must follow); else the name of
            the limit that refuses it.
        """
        quota = self._addresses.get(address)
        if quota is None:
            quota = self._addresses[address] = _AddressQuota(
                tokens=float(self.per_address_max), filled_s=now_s
            )
        refill = (now_s - quota.filled_s) * self.new_per_s_max
        quota.tokens = min(float(self.per_address_max), quota.tokens + refill)
        quota.filled_s = now_s
        if self.open_count >= self.connections_max:
            return "connections_max"
        is_exempt = not is_native and self.exempt_slots > 0
        if not is_exempt and quota.open_count - quota.exempt_count >= self.per_address_max:
            return "connections_per_address_max"
        if not is_exempt and quota.tokens < 1:
            return "connections_new_per_address_per_s_max"
        if rate := self._rates.get(address.removeprefix("::ffff:")) or self._rates.get(""):
            paid_s = max(quota.paid_s, now_s - _RATE_WINDOW_S) + 1 / rate
            if paid_s > now_s:
                return "connection_creation_rate"
            quota.paid_s = paid_s
        if is_exempt:
            quota.exempt_count += 1
            self.exempt_slots -= 1
        else:
            quota.tokens -= 1
        quota.open_count += 1
        self.open_count += 1
        return ""

    def reclassify_as_kafka(self, address: str) -> None:
        """Count a connection that was admitted as native as a Kafka connection from now on."""
        if self.exempt_slots > 0:
            quota = self._addresses[address]
            quota.exempt_count += 1
            quota.tokens += 1
            self.exempt_slots -= 1

    def has_kafka_clients(self, address: str) -> bool:
        """Whether an address has Kafka connections that are exempt from its limits."""
        quota = self._addresses.get(address)
        return quota is not None and quota.exempt_count > 0

    def reserve(self, address: str) -> bool:
        """Try to admit an over-limit connection into a slot reserved for brokers.

        If it is admitted, call `release` when the connection closes.
        """
        broker_count = list(self.peers.values()).count(address)
        if self._reserved[address] >= PEER_CONNECTIONS * broker_count:
            return False
        self._reserved[address] += 1
        return True

    def release(self, address: str, *, reserved: bool = False, is_native: bool = True) -> None:
        """Record that an admitted connection has closed."""
        if reserved:
            self._reserved[address] -= 1
            return
        quota = self._addresses[address]
        if not is_native and quota.exempt_count:
            quota.exempt_count -= 1
            self.exempt_slots += 1
        quota.open_count -= 1
        self.open_count -= 1

    def evict_idle(self, now_s: float) -> None:
        """Forget addresses that have no connections and a full token bucket."""
        for address, quota in list(self._addresses.items()):
            full_s = self.per_address_max / self.new_per_s_max
            is_full = now_s - quota.filled_s > full_s and now_s - quota.paid_s > _RATE_WINDOW_S
            if is_full and not quota.open_count:
                del self._addresses[address]
