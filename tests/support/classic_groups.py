"""The requests of Kafka's classic group protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    find_coordinator,
    heartbeat,
    join_group,
    offset_commit,
    offset_fetch,
    sync_group,
)
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker


def connect(broker: EmbeddedBroker) -> KafkaClient:
    """Connect, and wait until the coordinators are there."""
    assert broker.kafka_address is not None
    client = KafkaClient(broker.kafka_address)

    def is_ready() -> bool:
        request = find_coordinator.FindCoordinatorRequest(coordinator_keys=("g",))
        if client.ask(request, 4).coordinators[0].error_code:
            return False
        return not fetch(client)[0][4]

    wait_until(is_ready)
    return client


def join(
    client: KafkaClient, group: str = "g", session_ms: int = 10_000
) -> join_group.JoinGroupResponse:
    """Join as the only member, and deal."""
    protocols = (join_group.JoinGroupRequestProtocol("range", b"meta"),)
    request = join_group.JoinGroupRequest(
        group, session_ms, 10_000, "", None, "consumer", protocols
    )
    told: join_group.JoinGroupResponse = client.ask(request, 9)
    if told.error_code == Code.MEMBER_ID_REQUIRED:
        told = client.ask(request._replace(member_id=told.member_id), 9)
    if not told.error_code:
        parts = (sync_group.SyncGroupRequestAssignment(told.member_id, b"mine"),)
        assert synced(client, told, parts, group) == (0, b"mine")
    return told


def synced(
    client: KafkaClient, member: Any, parts: tuple[Any, ...] = (), group: str = "g"
) -> tuple[int, bytes]:
    """Ask for a member's partitions; the leader brings those of all."""
    request = sync_group.SyncGroupRequest(
        group, member.generation_id, member.member_id, None, "consumer", "range", parts
    )
    answer = client.ask(request, 5)
    return answer.error_code, answer.assignment


def beat(client: KafkaClient, member: Any) -> int:
    """Send a heartbeat."""
    request = heartbeat.HeartbeatRequest("g", member.generation_id, member.member_id)
    return int(client.ask(request, 4).error_code)


def commit(client: KafkaClient, offset: int, member: Any = None, metadata: str = "") -> int:
    """Commit partition 1 of topic t, for a member or without a group."""
    row = offset_commit.OffsetCommitRequestPartition(1, offset, 7, metadata)
    topics = (offset_commit.OffsetCommitRequestTopic("t", partitions=(row,)),)
    generation, member_id = (-1, "") if member is None else (member.generation_id, member.member_id)
    request = offset_commit.OffsetCommitRequest("g", generation, member_id, topics=topics)
    return int(client.ask(request, 8).topics[0].partitions[0].error_code)


def fetch(client: KafkaClient) -> list[Any]:
    """The group's committed offsets for both partitions of topic t, and the group-level error."""
    topics = (offset_fetch.OffsetFetchRequestTopics("t", partition_indexes=(0, 1)),)
    groups = (offset_fetch.OffsetFetchRequestGroup("g", topics=topics),)
    (group,) = client.ask(offset_fetch.OffsetFetchRequest(groups=groups), 8).groups
    if group.error_code:
        return [(-1, -1, -1, "", group.error_code)]
    return list(group.topics[0].partitions)
