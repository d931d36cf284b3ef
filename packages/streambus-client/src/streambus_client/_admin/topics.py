"""Operations on topics, their offsets and cluster metadata."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from streambus_client._addresses import Address
from streambus_client._arguments import INT_32_MAX, check_topic, validate_bool, validate_int
from streambus_client._consumer.core import time_query
from streambus_client._consumer.offsets import list_offsets
from streambus_client._descriptions import (
    BrokerHealth,
    BrokerInfo,
    ClusterInfo,
    ComponentStatus,
    PartitionInfo,
    PartitionOffsets,
    TopicDescription,
    TopicListing,
)
from streambus_client._network.controller import request_controller
from streambus_client._network.metadata import NO_NODE
from streambus_client._network.operations import (
    Operation,
    Session,
    refresh_metadata,
    request_any,
    request_one,
)
from streambus_client._types import Timestamp, TopicPartition
from streambus_client.errors import (
    ClientError,
    NotAllowedError,
    ProtocolViolationError,
    TopicExistsError,
    error_for,
)
from streambus_client.runtime.denials import reraise_refused_login, suppress_denial
from streambus_protocol import (
    COMPACTED_TO,
    EARLIEST,
    LATEST,
    TOMBSTONES_FROM,
    AlterTopicsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    DescribeTopicsRequest,
    DescribeTopicsResponse,
    ErrorCode,
    HealthRequest,
    MetadataResponse,
    NewTopic,
    TopicAlteration,
    TopicInfo,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def create_topic(
    session: Session,
    name: str,
    partitions: int,
    replication_factor: int,
    config: Mapping[str, str],
    if_not_exists: bool,
    validate_only: bool,
    deadline: float,
) -> Operation[bool]:
    """Create a topic, or only validate the request.

    Return False if the topic already exists and ``if_not_exists`` is set.

    The topic's id is generated here, so that a retry after a lost response recognises its own
    topic. The id includes the time, because a client with a fixed random seed would otherwise
    repeat an id, and mistake a topic from an earlier run for the topic that it just created.
    """
    check_topic(name)
    partitions = _validate_count("partitions", partitions)
    replication_factor = _validate_count("replication_factor", replication_factor)
    random_bytes = session.options.random.randbytes(16)
    seed = random_bytes + repr((session.clock(), name)).encode()
    topic_id = hashlib.blake2b(seed, digest_size=16).digest()
    new = NewTopic(name, partitions, replication_factor, dict(config), topic_id)
    timeout_ms = _remaining_ms(session, deadline)
    validate_bool("if_not_exists", if_not_exists)
    request = CreateTopicsRequest((new,), timeout_ms, validate_bool("validate_only", validate_only))
    try:
        yield from request_controller(
            session, request, f"topic {name!r}", topic_error_of, deadline, repeatable=True
        )
    except TopicExistsError:
        if not if_not_exists:
            raise
        return False
    except NotAllowedError as error:
        reraise_refused_login(error)
        with suppress_denial():  # finding that the topic exists needs no right to create it
            if if_not_exists and (yield from _topic_id(session, name, deadline)) is not None:
                return False
        raise
    return True


def delete_topic(
    session: Session, name: str, validate_only: bool, deadline: float
) -> Operation[None]:
    """Delete a topic with all its records, or only validate the request.

    The request names the topic's id, so a repeated or late attempt cannot delete a re-created
    topic. If the topic is unknown after an attempt with an unknown outcome, the deletion counts as
    successful.
    """
    check_topic(name)
    validate_only = validate_bool("validate_only", validate_only)
    found = yield from _topic_id(session, name, deadline)
    ids = (found,) if found else ()
    request = DeleteTopicsRequest((name,), _remaining_ms(session, deadline), validate_only, ids)
    done = None if validate_only or found is None else ErrorCode.UNKNOWN_TOPIC
    yield from request_controller(
        session, request, f"topic {name!r}", topic_error_of, deadline, done, repeatable=True
    )
    if not validate_only:
        session.cluster.topics.pop(name, None)


def _topic_id(session: Session, name: str, deadline: float) -> Operation[bytes | None]:
    """A topic's id; empty if the broker sends no ids, None for an unknown topic."""

    def code_of(response: DescribeTopicsResponse) -> tuple[int, str | None]:
        found = _single_result(response.topics, "the topic")
        return (0, None) if found.error == ErrorCode.UNKNOWN_TOPIC else (found.error, found.detail)

    request = DescribeTopicsRequest((name,))
    response: DescribeTopicsResponse = yield from request_controller(
        session, request, f"topic {name!r}", code_of, deadline, repeatable=True
    )
    found = response.topics[0]
    return None if found.error else found.topic_id


def alter_topic(
    session: Session,
    name: str,
    partitions: int | None,
    config: Mapping[str, str | None],
    validate_only: bool,
    deadline: float,
) -> Operation[None]:
    """Alter a topic atomically, or only validate the request.

    Repeating the change after a lost response has no further effect.
    """
    check_topic(name)
    count = -1 if partitions is None else _validate_count("partitions", partitions)
    change = TopicAlteration(name, count, dict(config))
    validate_only = validate_bool("validate_only", validate_only)
    request = AlterTopicsRequest((change,), _remaining_ms(session, deadline), validate_only)
    yield from request_controller(
        session, request, f"topic {name!r}", topic_error_of, deadline, repeatable=True
    )
    session.cluster.mark_stale(name)
    session.cluster.prefer_controller()  # so that the next call sees the change


def list_topics(session: Session, deadline: float) -> Operation[list[TopicListing]]:
    """List all topics by name."""
    response = yield from refresh_metadata(session, None, deadline)
    return [
        TopicListing(topic.name, len(topic.partitions), _replication_factor(topic))
        for topic in sorted(response.topics, key=lambda topic: topic.name)
        if not topic.error
    ]


def describe_topic(session: Session, name: str, deadline: float) -> Operation[TopicDescription]:
    """Describe a topic; unavailable offsets are -1."""
    topic = yield from _fetch_topic(session, name, deadline)
    settings, _ = yield from request_any(session, DescribeTopicsRequest((name,)), deadline)
    described = _single_result(settings.topics, "the settings")
    if described.error:
        raise error_for(described.error, f"topic {name!r}", described.detail or "")
    led = [entry.partition for entry in topic.partitions if entry.leader != NO_NODE]
    where = [TopicPartition(name, partition) for partition in led]
    earliest = yield from list_offsets(session, dict.fromkeys(where, EARLIEST), deadline)
    config = {setting.name: setting.value for setting in described.settings}
    stalled = {
        TopicPartition(name, entry.partition)
        for entry in topic.partitions
        if len(entry.in_sync) < min_in_sync(config, len(entry.replicas))
    }
    latest = yield from list_offsets(session, dict.fromkeys(where, LATEST), deadline, stalled)
    partitions = tuple(
        PartitionInfo(
            partition=entry.partition,
            leader=entry.leader,
            leader_epoch=entry.leader_epoch,
            replicas=tuple(entry.replicas),
            in_sync=tuple(entry.in_sync),
            earliest=earliest.get(TopicPartition(name, entry.partition), -1),
            latest=latest.get(TopicPartition(name, entry.partition), -1),
        )
        for entry in sorted(topic.partitions, key=lambda entry: entry.partition)
    )
    return TopicDescription(
        name=name,
        partitions=partitions,
        config=config,
        config_sources={setting.name: setting.source for setting in described.settings},
        replication_factor=_replication_factor(topic),
    )


def min_in_sync(config: Mapping[str, str], replica_count: int) -> int:
    """The min_insync_replicas in force under a topic's settings; a majority by default."""
    configured = config.get("min_insync_replicas", "")
    return min(int(configured), replica_count) if configured.isdecimal() else replica_count // 2 + 1


def compaction_offsets(
    session: Session, partitions: list[TopicPartition], deadline: float, *, tombstones: bool
) -> Operation[dict[TopicPartition, int]]:
    """Return how far partitions are compacted, or how far their tombstones have expired."""
    queries = dict.fromkeys(partitions, TOMBSTONES_FROM if tombstones else COMPACTED_TO)
    try:
        return (yield from list_offsets(session, queries, deadline))
    except ClientError as error:
        if error.code != ErrorCode.INVALID_REQUEST:
            raise
        return dict.fromkeys(partitions, 0)


def topic_offsets(
    session: Session, name: str, time: Timestamp | None, deadline: float
) -> Operation[list[PartitionOffsets]]:
    """Return each partition's start and end offsets, and optionally its offset for a time."""
    time_ms = None if time is None else time_query(time)
    topic = yield from _fetch_topic(session, name, deadline)
    where = [TopicPartition(name, number) for number in range(len(topic.partitions))]
    earliest = yield from list_offsets(session, dict.fromkeys(where, EARLIEST), deadline)
    latest = yield from list_offsets(session, dict.fromkeys(where, LATEST), deadline)
    at_time: dict[TopicPartition, int] = {}
    if time_ms is not None:
        at_time = yield from list_offsets(session, dict.fromkeys(where, time_ms), deadline)
    return [
        PartitionOffsets(
            partition=one.partition,
            earliest=earliest[one],
            latest=latest[one],
            at_time=None if time_ms is None else _or_latest(at_time[one], latest[one]),
        )
        for one in where
    ]


def cluster_info(session: Session, deadline: float) -> Operation[ClusterInfo]:
    """The cluster as one broker sees it."""
    response: MetadataResponse = yield from refresh_metadata(session, None, deadline)
    offline, under_replicated, partition_total = [], [], 0
    for topic in response.topics:
        for entry in topic.partitions:
            partition_total += 1
            where = TopicPartition(topic.name, entry.partition)
            if entry.leader == NO_NODE:
                offline.append(where)
            if len(entry.in_sync) < len(entry.replicas):
                under_replicated.append(where)
    return ClusterInfo(
        cluster_id=response.cluster_id,
        controller=response.controller,
        brokers=tuple(
            BrokerInfo(broker.broker_id, broker.host, broker.port, broker.rack)
            for broker in sorted(response.brokers)
        ),
        topic_count=len(response.topics),
        partition_count=partition_total,
        offline=tuple(offline),
        under_replicated=tuple(under_replicated),
    )


def broker_health(session: Session, deadline: float) -> Operation[list[BrokerHealth]]:
    """Query every broker's health; a broker that does not respond is reported as not live."""
    info: ClusterInfo = yield from cluster_info(session, deadline)
    healths = []
    for broker in info.brokers:
        left_s = max(min(deadline - session.clock(), session.options.connect_timeout_s), 0.1)
        address = Address(broker.host, broker.port)
        circuit = session.circuits.state(address, session.clock())
        try:
            response = yield from request_one(session, address, HealthRequest(), left_s)
        except ClientError as error:
            lost = ComponentStatus("connection", "failed", str(error))
            healths.append(BrokerHealth(broker.node_id, False, False, 0, (lost,), circuit))
            continue
        healths.append(
            BrokerHealth(
                node_id=response.broker_id,
                live=response.live,
                ready=response.ready,
                uptime_ms=response.uptime_ms,
                components=tuple(
                    ComponentStatus(part.name, part.status, part.reason or "")
                    for part in response.components
                ),
                circuit=circuit,
                release=response.release,
                commit=response.commit,
            )
        )
    return healths


def _validate_count(argument: str, value: int) -> int:
    """Check that a partition or replica count is an integer; the brokers validate its value."""
    return validate_int(argument, value, -INT_32_MAX, INT_32_MAX, "or leave it out")


def _fetch_topic(session: Session, name: str, deadline: float) -> Operation[TopicInfo]:
    check_topic(name)
    response = yield from refresh_metadata(session, (name,), deadline)
    topic: TopicInfo = _single_result(response.topics, "the topic")
    if topic.error:
        raise error_for(topic.error, f"topic {name!r}")
    return topic


def topic_error_of(response: Any) -> tuple[int, str | None]:
    """The error code and the detail of a response about one topic."""
    result = _single_result(response.topics, "the topic")
    return result.error, result.detail


def _single_result(entries: Sequence[Any], what: str) -> Any:
    if len(entries) != 1:
        raise ProtocolViolationError(
            f"a broker returned {len(entries)} results for {what}; expected one"
        )
    return entries[0]


def _replication_factor(topic: TopicInfo) -> int:
    return max((len(entry.replicas) for entry in topic.partitions), default=0)


def _or_latest(offset: int, latest: int) -> int:
    return latest if offset < 0 else offset


def _remaining_ms(session: Session, deadline: float) -> int:
    return max(1, int((deadline - session.clock()) * 1000))
