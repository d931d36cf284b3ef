"""The descriptions of brokers and topics. Producers and consumers do not import them."""

# ruff: noqa: TC001, TC003 - serializers evaluate the annotations
from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from streambus_client._types import CircuitState, TopicPartition


@dataclass(frozen=True, slots=True)
class BrokerInfo:
    """One broker of the cluster: its id, and where clients reach it."""

    node_id: int
    host: str
    port: int
    rack: str | None = None


@dataclass(frozen=True, slots=True)
class ComponentStatus:
    """The health of one part of a broker: ``ok``, ``degraded`` or ``failed``, and why."""

    name: str
    status: str
    reason: str


@dataclass(frozen=True, slots=True)
class ClientLoad:
    """The load of one client on a broker. Names that the caller may not see are empty.

    Attributes:
        user: the authenticated user.
        client_id: the name that the client reports, or ``(HTTP)``.
        address: the IP address that it connects from.
        time_share: the share of the last few seconds that its requests took, from 0 to 1.
    """

    user: str
    client_id: str
    address: str
    time_share: float


@dataclass(frozen=True, slots=True)
class BrokerHealth:
    """The health that one broker reports.

    Attributes:
        node_id: the broker's id.
        live: whether it responds.
        ready: whether it is ready to serve clients.
        uptime_ms: the time since it started.
        components: the status of each component.
        circuit: this client's circuit breaker for it: ``closed`` (requests are sent), ``open`` (it
            kept failing, and is skipped briefly) or ``half_open`` (one request is tried).
        release: the version that it runs; empty if not reported.
        commit: the commit of its build, with ``-modified`` after local changes; empty if unknown.
        saturation: the share of the last few seconds during which requests queued, from 0 to 1;
            None if not reported. Only ``cluster_health`` reports it.
        heaviest_clients: up to ten clients, the heaviest first; reported with ``saturation``.
    """

    node_id: int
    live: bool
    ready: bool
    uptime_ms: int
    components: tuple[ComponentStatus, ...]
    circuit: CircuitState = "closed"
    release: str = ""
    commit: str = ""
    saturation: float | None = None
    heaviest_clients: tuple[ClientLoad, ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The cluster as one broker sees it.

    Attributes:
        cluster_id: the cluster's id.
        controller: node id of the controller; -1 if none is known.
        brokers: the live brokers, by node id.
        topic_count: how many topics there are.
        partition_count: the number of partitions in all topics.
        offline: partitions without a leader, which cannot be written or read.
        under_replicated: partitions with fewer replicas in sync than assigned.
    """

    cluster_id: str
    controller: int
    brokers: tuple[BrokerInfo, ...]
    topic_count: int
    partition_count: int
    offline: tuple[TopicPartition, ...]
    under_replicated: tuple[TopicPartition, ...]

    @property
    def healthy(self) -> bool:
        """Whether every partition has a leader and all its replicas in sync."""
        return not self.offline and not self.under_replicated


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """One partition of a described topic.

    Attributes:
        partition: its number, from 0.
        leader: node id of the leader; -1 if there is none at the moment.
        leader_epoch: grows with every change of leader.
        replicas: node ids of the partition's replicas.
        in_sync: node ids of the in-sync replicas.
        earliest: offset of the first retained record.
        latest: offset that the next record will get.
    """

    partition: int
    leader: int
    leader_epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    earliest: int
    latest: int


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic's partitions and configuration.

    Attributes:
        name: its name.
        partitions: its partitions, ordered by number.
        config: the settings that apply, as text.
        config_sources: each setting's source: ``topic``, ``broker`` or ``default``.
        replication_factor: replicas of each partition.
    """

    name: str
    partitions: tuple[PartitionInfo, ...]
    config: Mapping[str, str]
    config_sources: Mapping[str, str]
    replication_factor: int


@dataclass(frozen=True, slots=True)
class TopicListing:
    """An entry in a topic list."""

    name: str
    partition_count: int
    replication_factor: int


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """A partition's start and end offsets, and optionally the offset for a timestamp.

    Attributes:
        partition: its number.
        earliest: offset of the first retained record.
        latest: offset that the next record will get.
        at_time: offset of the first record at or after the time asked for. None if no time was
            asked for, ``latest`` if there is no such record.
    """

    partition: int
    earliest: int
    latest: int
    at_time: int | None = None
