"""The input and the result of a health assessment."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from streambus_client._admin.cluster import PartitionTrouble
    from streambus_client._descriptions import BrokerHealth
    from streambus_client._types import TopicPartition
    from streambus_protocol import (
        BrokerStatusResponse,
        ClusterLayout,
        HealthResponse,
        LinkDescription,
    )


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The facts that an observer has gathered about a cluster.

    Attributes:
        layout: the newest metadata that a broker gave.
        statuses: each broker's status response, by node id. Brokers of earlier releases supply a
            `HealthResponse` instead.
        silent: why a broker did not respond, by node id.
        foreign: known addresses at which another cluster responds.
        links: the cluster's links; None if their state could not be fetched.
        is_limited: whether the observer lacks the permission to describe the cluster.
        topics: the only topics to assess; None for all.
        unreachable: the brokers in ``silent`` that are known to run.
    """

    layout: ClusterLayout
    statuses: Mapping[int, BrokerStatusResponse | HealthResponse]
    silent: Mapping[int, str] = field(default_factory=dict)
    foreign: Collection[str] = ()
    links: Sequence[LinkDescription] | None = ()
    is_limited: bool = False
    topics: Collection[str] | None = None
    unreachable: Collection[int] = ()


@dataclass(frozen=True, slots=True)
class HealthProblem:
    """One finding about a cluster.

    Attributes:
        code: its kind, such as ``partition_offline``; stable across releases.
        message: a human-readable description.
        remedy: what to do about it. Commands are enclosed in backticks.
        prevents: the capabilities that this problem removes, among ``write``, ``read``,
            ``lose_broker`` (tolerating the loss of one broker) and ``lose_rack``.
        brokers: the node ids concerned; for an offline partition, the brokers that its leader
            election is waiting for.
        partitions: the partitions concerned.
    """

    code: str
    message: str
    remedy: str
    prevents: tuple[str, ...] = ()
    brokers: tuple[int, ...] = ()
    partitions: tuple[TopicPartition, ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """The health of a cluster.

    Attributes:
        can_write: whether every partition accepts records with ``acks="all"``.
        can_read: whether every acknowledged record can be read, by consumer groups too.
        can_lose_broker: whether ``can_write`` and ``can_read`` would still be true after the loss
            of any one broker, together with all brokers that have its ``host_id``.
        problems: faults that need an operator, the worst first.
        warnings: findings that may be intended or transient, such as a single broker.
        brokers: the component health of each broker, except fenced brokers that do not respond.
        troubles: the replicas of each partition that needs attention or is being reassigned.
        partition_count: how many partitions were assessed.
        ca_key_holders: the responding brokers that have ``ca.key``; None if no broker is known to
            use certificates.
        can_lose_rack: whether ``can_write`` and ``can_read`` would still be true after the loss of
            any one rack; None if no broker has a rack.
    """

    can_write: bool
    can_read: bool
    can_lose_broker: bool
    problems: tuple[HealthProblem, ...]
    warnings: tuple[HealthProblem, ...]
    brokers: tuple[BrokerHealth, ...]
    troubles: tuple[PartitionTrouble, ...]
    partition_count: int
    ca_key_holders: tuple[int, ...] | None
    can_lose_rack: bool | None = None

    @property
    def healthy(self) -> bool:
        """Whether there are no problems; there may be warnings."""
        return not self.problems
