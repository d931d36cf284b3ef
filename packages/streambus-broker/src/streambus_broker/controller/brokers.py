"""The cluster's metadata about each broker."""

from __future__ import annotations

from typing import Any, Self

from streambus_protocol import NamedTuple

NO_BROKER = -1


class BrokerRecord(NamedTuple):
    """The metadata of one broker.

    Attributes:
        broker_id: The broker's id.
        epoch: The broker epoch: the metadata log index of the broker's latest registration.
        incarnation: A random id of the running process. It is shared between brokers, and never
            sent to clients.
        storage_id: Identity of its data directory, generated when the directory was created.
        host: The host at which clients and brokers reach it.
        port: The port at which clients and brokers reach it.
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

    @property
    def can_lead(self) -> bool:
        """Whether the broker is eligible for leadership."""
        return not (self.fenced or self.leaving or self.maintenance or self.read_only)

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

    def row(self) -> list[Any]:
        """Encode the record as a list for msgpack."""
        return list(self)

    @classmethod
    def from_row(cls, row: Any) -> Self:
        """Decode the output of `row`; fields added by a later release are ignored.

        Raises:
            TypeError: The row is not a broker record.
        """
        return cls(*row[:17])
