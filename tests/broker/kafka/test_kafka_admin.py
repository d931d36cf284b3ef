"""Admin requests on the Kafka listener: ids, pagination, disks and replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    alter_configs,
    alter_partition_reassignments,
    alter_replica_log_dirs,
    create_topics,
    delete_topics,
    describe_configs,
    describe_log_dirs,
    describe_quorum,
    describe_topic_partitions,
    elect_leaders,
    fetch,
    incremental_alter_configs,
    list_config_resources,
    list_offsets,
    list_partition_reassignments,
    offset_commit,
    offset_fetch,
    produce,
)
from streambus_protocol.kafka.messages.metadata import MetadataRequest, MetadataRequestTopic
from tests.broker.conftest import NO_RETENTION_RUN_MS
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with EmbeddedBroker(kafka=True, retention_check_ms=NO_RETENTION_RUN_MS) as broker:
        assert broker.kafka_address is not None
        yield broker.kafka_address


@pytest.fixture
def client(address: str) -> Iterator[KafkaClient]:
    with KafkaClient(address) as connected:
        yield connected


def id_of(client: KafkaClient, topic: str) -> bytes:
    found = client.ask(MetadataRequest((MetadataRequestTopic(name=topic),)), 13)
    return bytes(found.topics[0].topic_id)


def produce_by_id(client: KafkaClient, topic_id: bytes, value: bytes) -> Any:
    batch = kafka.encode_record_batch([value], base_timestamp_ms=1_790_000_000_000)
    data = produce.TopicProduceData("", topic_id, (produce.PartitionProduceData(0, batch),))
    (topic,) = client.ask(produce.ProduceRequest(None, -1, 30_000, (data,)), 13).responses
    assert topic.topic_id == topic_id
    return topic.partition_responses[0]


def fetch_by_id(client: KafkaClient, topic_id: bytes, version: int) -> Any:
    partition = fetch.FetchPartition(0, partition_max_bytes=1 << 20)
    request = fetch.FetchRequest(
        max_wait_ms=100, topics=(fetch.FetchTopic("", topic_id, (partition,)),)
    )
    (topic,) = client.ask(request, version).responses
    assert topic.topic_id == topic_id
    return topic.partitions[0]


def test_topics_by_id(client: KafkaClient) -> None:
    """A new topic under an old name is another one (KIP-516)."""
    client.create("renewed")
    first = id_of(client, "renewed")
    assert produce_by_id(client, first, b"old").error_code == 0
    deleted = delete_topics.DeleteTopicsRequest((delete_topics.DeleteTopicState(None, first),))
    assert client.ask(deleted, 6).responses[0].error_code == 0
    client.create("renewed")
    second = id_of(client, "renewed")
    assert produce_by_id(client, first, b"late").error_code == Code.UNKNOWN_TOPIC_ID
    assert produce_by_id(client, second, b"new").base_offset == 0
    for version in range(13, 19):
        assert fetch_by_id(client, first, version).error_code == Code.UNKNOWN_TOPIC_ID
        read = kafka.iterate_records(fetch_by_id(client, second, version).records)
        assert [one.values for one in read] == [[b"new"]]


def commit_by_id(client: KafkaClient, topic_id: bytes, offset: int) -> int:
    row = offset_commit.OffsetCommitRequestPartition(0, offset, -1, "")
    topics = (offset_commit.OffsetCommitRequestTopic("", topic_id, (row,)),)
    answer = client.ask(offset_commit.OffsetCommitRequest("ids", topics=topics), 10)
    return int(answer.topics[0].partitions[0].error_code)


def committed(client: KafkaClient, *topic_ids: bytes) -> list[tuple[int, int]]:
    """Offset and error of partition 0 of each topic; all that the group has without ids."""
    topics = tuple(offset_fetch.OffsetFetchRequestTopics("", each, (0,)) for each in topic_ids)
    groups = (offset_fetch.OffsetFetchRequestGroup("ids", topics=topics or None),)
    (group,) = client.ask(offset_fetch.OffsetFetchRequest(groups=groups), 10).groups
    return [(one.partitions[0][1], one.partitions[0][4]) for one in group.topics]


def test_offsets_by_topic_id(client: KafkaClient) -> None:
    client.create("positions")
    first = id_of(client, "positions")
    wait_until(lambda: is_coordinated(client))
    assert commit_by_id(client, first, 42) == 0
    assert commit_by_id(client, b"x" * 16, 42) == Code.UNKNOWN_TOPIC_ID
    assert committed(client, b"x" * 16, first) == [(-1, Code.UNKNOWN_TOPIC_ID), (42, 0)]
    deleted = delete_topics.DeleteTopicsRequest((delete_topics.DeleteTopicState("positions"),))
    assert client.ask(deleted, 6).responses[0].error_code == 0
    client.create("positions")
    assert committed(client, id_of(client, "positions")) == [(-1, 0)], "a new topic, a new start"
    assert committed(client) == []


def is_coordinated(client: KafkaClient) -> bool:
    client.ask(MetadataRequest((MetadataRequestTopic(name="__consumer_offsets"),)), 12)
    groups = (offset_fetch.OffsetFetchRequestGroup("ids", topics=()),)
    (group,) = client.ask(offset_fetch.OffsetFetchRequest(groups=groups), 10).groups
    return not group.error_code


def test_topics_in_pages(client: KafkaClient) -> None:
    for name, count in (("page-a", 3), ("page-b", 2), ("page-c", 1)):
        client.create(name, count)
    names = tuple(
        describe_topic_partitions.TopicRequest(name) for name in ("page-c", "page-b", "page-a", "-")
    )
    request = describe_topic_partitions.DescribeTopicPartitionsRequest(names, 2)
    found: list[tuple[str, int]] = []
    while True:
        page = client.ask(request, 0)
        for topic in page.topics:
            found += [(topic.name, one.partition_index) for one in topic.partitions]
            if topic.name == "-":
                assert topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
        assert sum(len(topic.partitions) for topic in page.topics) <= 2
        if page.next_cursor is None:
            break
        request = request._replace(cursor=page.next_cursor)
    assert found == [(f"page-{name}", number) for name, number in (
        ("a", 0), ("a", 1), ("a", 2), ("b", 0), ("b", 1), ("c", 0)
    )]  # fmt: skip


def test_sizes_on_disk(client: KafkaClient) -> None:
    client.create("sized")
    batch = kafka.encode_record_batch([b"x" * 1000], base_timestamp_ms=0)
    client.produce("sized", batch)
    wanted = (describe_log_dirs.DescribableLogDirTopic("sized", (0,)),)
    for version in range(1, 6):
        (folder,) = client.ask(describe_log_dirs.DescribeLogDirsRequest(wanted), version).results
        ((name, ((number, size, lag, _),)),) = folder.topics
        assert (name, number, lag) == ("sized", 0, 0)
        assert len(batch) <= size < len(batch) + 100
        assert version < 4 or 0 < folder.usable_bytes <= folder.total_bytes


def test_resources_with_settings(client: KafkaClient) -> None:
    client.create("with-settings")
    ask = list_config_resources.ListConfigResourcesRequest
    found = client.ask(ask(), 1).config_resources
    assert {("with-settings", 2), ("1", 4)} <= set(found)
    assert set(client.ask(ask((4,)), 1).config_resources) == {("1", 4)}
    assert client.ask(ask(), 0).config_resources == (), "only those of client metrics"


def test_needless_and_invalid_moves_are_refused_individually(client: KafkaClient) -> None:
    client.create("moved")
    wanted = (
        alter_partition_reassignments.ReassignablePartition(0, (1,)),
        alter_partition_reassignments.ReassignablePartition(7, (1,)),
    )
    lost = (alter_partition_reassignments.ReassignablePartition(0, (1, 99)),)
    idle = (alter_partition_reassignments.ReassignablePartition(0, None),)
    kind = alter_partition_reassignments.ReassignableTopic
    ask = alter_partition_reassignments.AlterPartitionReassignmentsRequest
    found = client.ask(ask(topics=(kind("moved", wanted),)), 1).responses[0].partitions
    assert [one.error_code for one in found] == [0, Code.UNKNOWN_TOPIC_OR_PARTITION]
    for parts, code in (
        (lost, Code.INVALID_REPLICA_ASSIGNMENT),
        (idle, Code.NO_REASSIGNMENT_IN_PROGRESS),
    ):
        found = client.ask(ask(topics=(kind("moved", parts),)), 1).responses[0].partitions
        assert [one.error_code for one in found] == [code]
    listing = list_partition_reassignments.ListPartitionReassignmentsRequest()
    assert client.ask(listing, 0).topics == ()
    for kind_of_election in (0, 1):
        elections = elect_leaders.ElectLeadersRequest(
            kind_of_election, (elect_leaders.TopicPartitions("moved", (0, 7)),)
        )
        (topic,) = client.ask(elections, 2).replica_election_results
        codes = [one.error_code for one in topic.partition_result]
        assert codes == [Code.ELECTION_NOT_NEEDED, Code.UNKNOWN_TOPIC_OR_PARTITION]


def test_offsets_in_other_stores(client: KafkaClient) -> None:
    """KIP-405: everything is local, nothing elsewhere."""
    client.create("local")
    client.produce("local", kafka.encode_record_batch([b"x"], base_timestamp_ms=0))
    for timestamp, offset in ((-1, 1), (-2, 0), (-4, 0), (-5, -1), (-6, -1)):
        partition = list_offsets.ListOffsetsPartition(0, timestamp=timestamp)
        topics = (list_offsets.ListOffsetsTopic("local", (partition,)),)
        answer = client.ask(list_offsets.ListOffsetsRequest(-1, topics=topics), 11)
        found = answer.topics[0].partitions[0]
        assert (found.error_code, found.offset) == (0, offset)


def test_policy_is_a_list(client: KafkaClient) -> None:
    """And a record that the topic cannot take is named, so that the others come again (KIP-467)."""
    client.create("listed")

    def change(operation: int, value: str) -> int:
        setting = incremental_alter_configs.AlterableConfig("cleanup.policy", operation, value)
        resource = incremental_alter_configs.AlterConfigsResource(2, "listed", (setting,))
        request = incremental_alter_configs.IncrementalAlterConfigsRequest((resource,))
        return int(client.ask(request, 1).responses[0].error_code)

    def policy() -> str:
        resource = describe_configs.DescribeConfigsResource(2, "listed", ("cleanup.policy",))
        found = client.ask(describe_configs.DescribeConfigsRequest((resource,)), 4).results[0]
        return str(found.configs[0].value)

    append, subtract = 2, 3
    assert (change(append, "compact"), policy()) == (0, "delete,compact")
    assert (change(subtract, "delete"), policy()) == (0, "compact")
    batch = kafka.encode_record_batch([b"1", b"2", b"3"], [None, b"k", None], base_timestamp_ms=0)
    refused = client.produce("listed", batch)
    assert refused.error_code == Code.INVALID_RECORD
    assert [place for place, _ in refused.record_errors] == [0, 2]


def test_assignment_to_the_only_broker_is_taken(client: KafkaClient) -> None:
    kind = create_topics.CreatableReplicaAssignment
    for brokers, code in (((1,), 0), ((2,), Code.INVALID_REPLICA_ASSIGNMENT)):
        rows = (kind(1, (1,)), kind(0, brokers))
        wanted = create_topics.CreatableTopic(f"assigned-{brokers[0]}", -1, -1, rows)
        (made,) = client.ask(create_topics.CreateTopicsRequest((wanted,), 9000), 7).topics
        assert made.error_code == code
        assert code or made.num_partitions == 2


def test_invalid_name_is_reported(client: KafkaClient) -> None:
    """A producer waits for a topic that may come."""
    asked = (MetadataRequestTopic(name="no $ name"), MetadataRequestTopic(name="no-topic"))
    found = client.ask(MetadataRequest(asked, allow_auto_topic_creation=False), 12).topics
    assert [one.error_code for one in found] == [
        Code.INVALID_TOPIC_EXCEPTION, Code.UNKNOWN_TOPIC_OR_PARTITION
    ]  # fmt: skip


def test_quorum_is_described(client: KafkaClient) -> None:
    [found] = client.ask(describe_quorum.DescribeQuorumRequest(), 2).topics[0].partitions
    assert [voter.replica_id for voter in found.current_voters] == [found.leader_id] == [1]


def test_replica_stays_in_the_only_directory(client: KafkaClient) -> None:
    client.create("stays")
    [only] = client.ask(describe_log_dirs.DescribeLogDirsRequest(None), 4).results
    topics = (alter_replica_log_dirs.AlterReplicaLogDirTopic("stays", (0,)),)
    for path, code in ((only.log_dir, 0), ("elsewhere", Code.LOG_DIR_NOT_FOUND)):
        target = alter_replica_log_dirs.AlterReplicaLogDir(path, topics)
        answer = client.ask(alter_replica_log_dirs.AlterReplicaLogDirsRequest((target,)), 2)
        assert answer.results[0].partitions == ((0, code),)


def test_replacing_settings_keeps_those_that_kafka_lacks() -> None:
    """A console that saves a topic's settings must not end the topic's import."""
    rows = (alter_configs.AlterableConfig("max.message.bytes", "5000"),)
    request = alter_configs.AlterConfigsRequest((alter_configs.AlterConfigsResource(2, "t", rows),))
    with (
        EmbeddedBroker(kafka=True) as broker,
        Admin(broker.address) as admin,
        KafkaClient(broker.kafka_address or "") as client,
    ):
        admin.create_topic("t", config={"importing": True, "retention_ms": 5})
        assert client.ask(request, 2).responses[0].error_code == 0
        config = admin.describe_topic("t").config
    assert (config["importing"], config["retention_ms"]) == ("true", "604800000")
