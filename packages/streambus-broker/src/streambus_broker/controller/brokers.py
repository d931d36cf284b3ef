"""The cluster's metadata about each broker."""

from __future__ import annotations

from typing import Any, Self

from streambus_protocol import NamedTuple

NO_BROKER = -1


class BrokerRecord(NamedTuple):
    """The metadata of one broker.

    Attributes:
        broker_id: The broker's id.
        epoch: The metadata log index of the last registration, which it identifies.
        incarnation: Random bytes of the running process. Brokers exchange them; clients never see
            them.
        storage_id: Identity of its data directory, generated when the directory was created.
        host: The host at which clients and brokers reach it.
        port: The port at which clients and brokers reach it.
        rack: Its rack; None if it has none.
        fenced: The registration has ended: the broker leads nothing and counts as dead.
        leaving: The broker is shutting down gracefully; cleared by the next registration.
        maintenance: An operator keeps leadership and new replicas away from it.
        replaced_by: The broker that takes over from it; NOBODY for none.
        vote: Whether it should be a metadata voter; None leaves its role as it is.
        level_min: The oldest level of metadata that its release supports.
        level_max: The newest level of metadata that its release supports.
        read_only: It has reported that its storage refuses writes. It leads only if no other
            replica can, and leaves the in-sync sets that can spare it. Cleared after a successful
            trial write.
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
    def leads(self) -> bool:
        """Whether the broker is eligible for leadership."""
        return not (self.fenced or self.leaving or self.maintenance or self.read_only)

    @property
    def leads_at_need(self) -> bool:
        """Whether the broker may lead as a last resort, so that consumers can at least read."""
        return not (self.fenced or self.leaving or self.leads)

    @property
    def keeps_up(self) -> bool:
        """Whether the broker can be expected to stay in sync."""
        return not (self.fenced or self.leaving or self.read_only)

    @property
    def takes_replicas(self) -> bool:
        """Whether new replicas may be placed on the broker once it is alive."""
        return not self.maintenance and self.replaced_by == NO_BROKER

    def row(self) -> list[Any]:
        """Encode the record as a list for msgpack."""
        return list(self)

    @classmethod
    def from_row(cls, row: Any) -> Self:
        """Decode the output of `row`; fields of a later version are omitted.

        Raises:
            TypeError: The row is not a broker record.
        """
        return cls(*row[:17])
