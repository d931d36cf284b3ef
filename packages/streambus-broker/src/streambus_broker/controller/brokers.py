"""The cluster's metadata about each broker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from streambus_broker.config.addresses import join_address
from streambus_broker.config.features import Feature
from streambus_broker.config.listeners import DEFAULT, INTER_BROKER, KAFKA
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

NO_BROKER = -1
_FIELDS_WRITTEN_MIN = 17  # later ones are omitted while empty, as in the releases without them

AdvertisedListener = tuple[str, str, int, bool]
"""A listener's name, its advertised host and port, and whether it also serves Kafka's protocol."""


class BrokerRecord(NamedTuple):
    """The metadata of one broker.

    Attributes:
        broker_id: The broker's id.
        epoch: The broker epoch: the metadata log index of the broker's latest registration.
        incarnation: A random id of the running process. It is shared between brokers, and never
            sent to clients.
        storage_id: Identity of its data directory, generated when the directory was created.
        host: The host at which other brokers reach it. For clients, see `address`.
        port: The port at which other brokers reach it.
        rack: Its rack; None if it has none.
        fenced: The registration has ended: the broker leads nothing and counts as dead.
        leaving: The broker is shutting down gracefully; cleared by the next registration.
        maintenance: Whether the broker is in maintenance mode, which keeps leadership and new
            replicas off it.
        replaced_by: The id of the broker that is replacing this broker; otherwise NO_BROKER.
        vote: Whether it should be a metadata voter; None leaves its role as it is.
        level_min: The oldest level of metadata that its release supports.
        level_max: The newest level of metadata that its release supports.
        read_only: Whether the broker has reported that its storage rejects writes. Such a broker
            leads only if no other replica can. It is removed from each ISR unless the ISR would
            fall below min_insync_replicas. The flag is cleared after a successful trial write.
        kafka_host: The host advertised to Kafka clients.
        kafka_port: The port for Kafka clients; 0 without a Kafka listener.
        listeners: Its listeners except ``kafka_listen``; empty if the other fields imply them.
        host_id: The machine that it shares with other brokers; None if it is a host of its own.
        slow_disk: Whether its disk is much slower than the others (`slow_disks`). The broker then
            leads, and is in an ISR, only where no other replica can take its place.
    """

    broker_id: int
    epoch: int
    incarnation: bytes
    storage_id: bytes
    host: str
    port: int
    rack: str | None
    fenced: bool = False
    leaving: bool = False
    maintenance: bool = False
    replaced_by: int = NO_BROKER
    vote: bool | None = None
    level_min: int = 1
    level_max: int = 1
    read_only: bool = False
    kafka_host: str = ""
    kafka_port: int = 0
    listeners: tuple[AdvertisedListener, ...] = ()
    host_id: str | None = None
    slow_disk: bool = False

    @property
    def can_lead(self) -> bool:
        """Whether the broker is eligible for leadership."""
        return self.is_isr_eligible and not (self.maintenance or self.slow_disk)

    @property
    def is_fallback_leader(self) -> bool:
        """Whether the broker may lead as a last resort, so that consumers can at least read."""
        return not (self.fenced or self.leaving or self.can_lead)

    @property
    def is_isr_eligible(self) -> bool:
        """Whether the broker can be expected to stay in sync."""
        return not (self.fenced or self.leaving or self.read_only)

    @property
    def accepts_replicas(self) -> bool:
        """Whether new replicas may be placed on the broker once it is alive."""
        return not self.maintenance and self.replaced_by == NO_BROKER

    def address(self, listener: str, *, is_kafka: bool = False) -> tuple[str, int] | None:
        """The address for a client that came through ``listener``; None if the broker has none.

        If the default listener does not serve Kafka's protocol, ``kafka_listen`` stands in for it.
        """
        if listener == INTER_BROKER:
            return self.host, self.port
        is_shared = bool(self.kafka_port) and self.level_max >= Feature.LISTENERS.level
        implied = ((DEFAULT, self.host, self.port, is_shared),)
        for name, host, port, serves_kafka in self.listeners or implied:
            if name == listener and (serves_kafka or not is_kafka):
                return host, port
        if is_kafka and self.kafka_port and listener in (DEFAULT, KAFKA):
            return self.kafka_host, self.kafka_port
        return None

    def address_conflicts(self, others: Iterable[BrokerRecord]) -> Iterator[str]:
        """Describe each live broker that advertises one of this broker's addresses to clients.

        Listeners with different names may be in different networks, and so do not conflict.
        """
        own = self._client_addresses()
        for other in others:
            if other.broker_id == self.broker_id or other.fenced:
                continue
            if shared := own & other._client_addresses():
                yield (
                    f"brokers {self.broker_id} and {other.broker_id} both advertise"
                    f" {join_address(*min(shared)[1:])}, so clients cannot choose between them:"
                    " correct advertise, advertised_listeners or kafka_advertise"
                )

    def _client_addresses(self) -> set[tuple[str, str, int]]:
        named = {each[:3] for each in self.listeners} or {(DEFAULT, self.host, self.port)}
        return named | {(KAFKA, self.kafka_host, self.kafka_port)} if self.kafka_port else named

    def peer_addresses(self, configured: tuple[str, int] | None) -> list[tuple[str, int]]:
        """Where other brokers may find this broker, best first.

        ``configured`` is its address in ``voters``. That comes first only if it belongs to none of
        the registered listeners, which suggests that the broker has moved.
        """
        moved = None if configured in [each[1:3] for each in self.listeners] else configured
        known = moved, (self.host, self.port), configured, self.address(DEFAULT)
        return list(dict.fromkeys(filter(None, known)))

    def row(self) -> list[Any]:
        """Encode the record as a list for msgpack."""
        row = list(self)
        while len(row) > _FIELDS_WRITTEN_MIN and not row[-1]:
            row.pop()
        return row

    @classmethod
    def from_row(cls, row: Any) -> Self:
        """Decode the output of `row`; fields added by a later release are ignored.

        Raises:
            TypeError: The row is not a broker record.
        """
        record = cls(*row[: len(cls._fields)])
        return record._replace(listeners=tuple((n, h, p, k) for n, h, p, k in record.listeners))
