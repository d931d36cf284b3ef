"""Operations for rebalancing, broker replacement, copy progress and cluster settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from streambus_client._admin.settings import format_config_changes
from streambus_client._admin.topics import cluster_info
from streambus_client._arguments import (
    validate_bool,
    validate_int,
    validate_node_id,
    validate_partitions,
    validate_str,
)
from streambus_client._network.controller import request_controller
from streambus_client._network.operations import request_one
from streambus_client._types import TopicPartition
from streambus_client.errors import BrokerUnreachableError, ConnectionLostError, error_for
from streambus_protocol import (
    AlterClusterRequest,
    AlterSettingsRequest,
    DescribeReplicasRequest,
    RebalanceRequest,
    ReplaceBrokerRequest,
)
from streambus_protocol import TopicPartition as NamedPartition

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from streambus_client._network.operations import Operation, Session


@dataclass(frozen=True, slots=True)
class ReplicaCopy:
    """The catch-up progress of one replica.

    Attributes:
        partition: the replica's partition.
        node_id: the broker that holds it.
        leader: the broker that it copies from.
        state: ``in_sync``, ``copying``, or ``waiting`` (it does not fetch).
        adding: whether a reassignment is adding this replica.
        copied_bytes: bytes that the replica has on disk.
        total_bytes: bytes that the leader has; grows while records are written.
        bytes_per_s: how fast it is copied, over the last ten seconds.
    """

    partition: TopicPartition
    node_id: int
    leader: int
    state: str
    adding: bool
    copied_bytes: int
    total_bytes: int
    bytes_per_s: int

    @property
    def seconds_left(self) -> float | None:
        """The estimated time left at the current rate; None if there is no progress."""
        return _seconds_left(self)


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """The progress of all replica copies in a cluster.

    Attributes:
        copies: replicas that are not in sync yet, or that a reassignment adds.
        copied_bytes: bytes copied so far, over all copies.
        total_bytes: bytes to copy in total, over all copies.
        bytes_per_s: the rate of all copies together.
        throttle_bytes_per_s: each leader's limit for copying; -1 for none.
    """

    copies: tuple[ReplicaCopy, ...]
    copied_bytes: int
    total_bytes: int
    bytes_per_s: int
    throttle_bytes_per_s: int

    @property
    def seconds_left(self) -> float | None:
        """The estimated time left for all copies; None if there is no progress."""
        return _seconds_left(self)


@dataclass(frozen=True, slots=True)
class ReplicaMove:
    """A partition's replica lists before and after a move, each with the preferred leader first."""

    partition: TopicPartition
    before: tuple[int, ...]
    after: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ClusterSetting:
    """A cluster setting. ``source`` is ``cluster``, or ``broker`` if the broker's value applies."""

    key: str
    value: str
    source: str


def _seconds_left(copied: ReplicaCopy | CopyProgress) -> float | None:
    missing = copied.total_bytes - copied.copied_bytes
    if not missing:
        return 0.0
    return missing / copied.bytes_per_s if copied.bytes_per_s else None


def _error_of(response: Any) -> tuple[int, str | None]:
    return response.error, response.detail


def copy_progress(
    session: Session, partitions: Iterable[TopicPartition] | None, deadline: float
) -> Operation[CopyProgress]:
    """Ask every broker for the copy progress of the partitions that it leads."""
    selected = None
    if partitions is not None:
        selected = tuple(NamedPartition(*where) for where in validate_partitions(partitions))
    info = yield from cluster_info(session, deadline)
    found: list[ReplicaCopy] = []
    throttle = -1
    for broker in info.brokers:
        address = session.cluster.brokers.get(broker.node_id)
        if address is None:
            continue
        left_s = max(0.001, min(session.options.request_timeout_s, deadline - session.clock()))
        try:
            response = yield from request_one(
                session, address, DescribeReplicasRequest(selected), left_s
            )
        except BrokerUnreachableError, ConnectionLostError:
            continue  # the broker is stopping or down, and will lose its leaderships
        if response.error:
            raise error_for(response.error, f"broker {broker.node_id}", response.detail or "")
        throttle = response.throttle_bytes_per_s
        for entry in response.partitions:
            for each in entry.replicas:
                adding = each.broker_id in entry.adding
                if each.state == "in_sync" and not adding and selected is None:
                    continue
                found.append(
                    ReplicaCopy(
                        TopicPartition(entry.topic, entry.partition),
                        each.broker_id,
                        entry.leader,
                        each.state,
                        adding,
                        each.copied_bytes,
                        each.total_bytes,
                        each.bytes_per_s,
                    )
                )
    return CopyProgress(
        tuple(sorted(found, key=lambda one: (one.partition, one.node_id))),
        sum(one.copied_bytes for one in found),
        sum(one.total_bytes for one in found),
        sum(one.bytes_per_s for one in found),
        throttle,
    )


def rebalance(
    session: Session, dry_run: bool, leaders_only: bool, deadline: float
) -> Operation[tuple[ReplicaMove, ...]]:
    """Spread replicas and leaders evenly."""
    request = RebalanceRequest(
        validate_bool("dry_run", dry_run), validate_bool("leaders_only", leaders_only)
    )
    response = yield from request_controller(session, request, "the cluster", _error_of, deadline)
    return _moves(response.moves)


def replace_broker(
    session: Session, action: str, old_id: int, new_id: int, deadline: float
) -> Operation[tuple[ReplicaMove, ...]]:
    """Begin, plan or cancel the replacement of a broker."""
    old_id = validate_node_id(old_id)
    new_id = new_id if action == "cancel" else validate_node_id(new_id)
    request = ReplaceBrokerRequest(action, old_id, new_id)
    return (
        yield from request_replacement(session, request, f"replacing broker {old_id}", deadline)
    )


def request_replacement(
    session: Session, request: ReplaceBrokerRequest, subject: str, deadline: float
) -> Operation[tuple[ReplicaMove, ...]]:
    """Send a replacement request to the controller; return the moves."""
    response = yield from request_controller(session, request, subject, _error_of, deadline)
    return _moves(response.moves)


def alter_cluster(
    session: Session, settings: Mapping[str, object | None] | None, deadline: float
) -> Operation[tuple[ClusterSetting, ...]]:
    """Change cluster settings, and return all settings."""
    request = AlterClusterRequest(format_config_changes(settings, "settings"))
    response = yield from request_controller(session, request, "the cluster", _error_of, deadline)
    return tuple(ClusterSetting(*each) for each in response.settings)


def alter_group_settings(
    session: Session, name: str, settings: Mapping[str, object | None] | None, deadline: float
) -> Operation[tuple[ClusterSetting, ...]]:
    """Change a group's settings, and return all of them."""
    name = validate_str("name", name)
    return (yield from _alter_settings(session, "group", name, settings, deadline))


def alter_broker_settings(
    session: Session,
    node_id: int | None,
    settings: Mapping[str, object | None] | None,
    deadline: float,
) -> Operation[tuple[ClusterSetting, ...]]:
    """Change the run-time settings of one broker or of all, and return them."""
    name = "" if node_id is None else str(validate_int("node_id", node_id, 1, 2**31 - 1))
    return (yield from _alter_settings(session, "broker", name, settings, deadline))


def _alter_settings(
    session: Session,
    scope: str,
    name: str,
    settings: Mapping[str, object | None] | None,
    deadline: float,
) -> Operation[tuple[ClusterSetting, ...]]:
    changes, subject = format_config_changes(settings, "settings"), f"{scope} {name}".rstrip()
    request = AlterSettingsRequest(scope, name, changes, validate_only=False)
    response = yield from request_controller(session, request, subject, _error_of, deadline)
    return tuple(ClusterSetting(*each) for each in response.settings)


def _moves(moves: Sequence[Any]) -> tuple[ReplicaMove, ...]:
    return tuple(
        ReplicaMove(TopicPartition(each.topic, each.partition), each.before, each.after)
        for each in moves
    )
