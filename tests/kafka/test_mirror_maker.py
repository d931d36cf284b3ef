"""MirrorMaker 2, unchanged, in both directions between Apache Kafka and StreamBus."""

from __future__ import annotations

from pathlib import Path

from streambus_protocol import kafka
from tests.kafka.conftest import ON_REQUEST, Site, java
from tests.kafka.differential.session import APIS, build
from tests.kafka.differential.settings import SET, TOPIC
from tests.kafka.differential.topics import START_MS
from tests.support.kafka import running_kafka
from tests.support.kafka_client import KafkaClient

pytestmark = ON_REQUEST
PROPERTIES = """
clusters=kafka,streambus
kafka.bootstrap.servers={kafka}
streambus.bootstrap.servers={streambus}
kafka->streambus.enabled=true
streambus->kafka.enabled=true
topics=orders
replication.factor=1
checkpoints.topic.replication.factor=1
heartbeats.topic.replication.factor=1
offset-syncs.topic.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
config.storage.replication.factor=1
offset.lag.max=0
sync.group.offsets.enabled=true
sync.group.offsets.interval.seconds=2
sync.topic.configs.interval.seconds=2
emit.checkpoints.interval.seconds=2
refresh.topics.interval.seconds=2
"""
SETTINGS = {
    "cleanup.policy": "compact",
    "max.message.bytes": "20971520",
    "remote.storage.enable": "false",
    "retention.ms": "86400000",
    "segment.ms": "600000",
}
VALUES = [b"%d" % number for number in range(10)]


def ask(client: KafkaClient, api: str, version: int, **fields):
    return client.ask(build(APIS[api].request, version, fields), version)


def fill(site: Site, source: KafkaClient, group: str) -> None:
    def commit() -> bool:
        ask(source, "FindCoordinator", 3, key=group)
        topics = [{"name": "orders", "partitions": [(0, len(VALUES))]}]
        response = ask(source, "OffsetCommit", 8, group_id=group, topics=topics)
        return not response.topics[0].partitions[0].error_code

    source.create("orders", config=SETTINGS)
    batch = kafka.encode_record_batch(VALUES, VALUES, base_timestamp_ms=START_MS)
    assert source.produce("orders", batch).error_code == 0
    site.wait(commit, "the commit")


def check_copy(site: Site, source: KafkaClient, target: KafkaClient, origin: str) -> None:
    copy = f"{origin}.orders"

    def settings() -> dict[str, str]:
        response = ask(target, "DescribeConfigs", 4, resources=[(TOPIC, copy, list(SETTINGS))])
        return {each.name: each.value for each in response.results[0].configs}

    def committed() -> list[int]:
        topics = ask(target, "OffsetFetch", 7, group_id=origin, topics=[(copy, [0])]).topics
        return [each.committed_offset for topic in topics for each in topic.partitions]

    def partition_count() -> int:
        return len(ask(target, "Metadata", 9, topics=[{"name": copy}]).topics[0].partitions)

    site.wait(lambda: target.fetch(copy).high_watermark >= len(VALUES), "the records")
    assert [value for batch in target.read(copy) for value in batch.values] == VALUES
    assert settings() == SETTINGS
    site.wait(lambda: committed() == [len(VALUES)], "the group's offset")
    change = (TOPIC, "orders", [("retention.ms", SET, "-1")])
    ask(source, "IncrementalAlterConfigs", 1, resources=[change])
    ask(source, "CreatePartitions", 3, topics=[("orders", 2, None)], timeout_ms=60_000)
    site.wait(lambda: settings() == SETTINGS | {"retention.ms": "-1"}, "the changed setting")
    site.wait(lambda: partition_count() == 2, "the new partition")


def test_records_settings_partitions_and_offsets_are_mirrored(single: Site) -> None:
    command = java(Path(__file__).with_name("mirror"))
    with (
        running_kafka(single.folder) as address,
        KafkaClient(address) as original,
        KafkaClient(single.kafka) as ours,
    ):
        fill(single, original, group="kafka")
        fill(single, ours, group="streambus")
        properties = single.folder / "mm2.properties"
        properties.write_text(PROPERTIES.format(kafka=address, streambus=single.kafka))
        single.start(*command, "org.apache.kafka.connect.mirror.MirrorMaker", str(properties))
        check_copy(single, original, ours, "kafka")
        check_copy(single, ours, original, "streambus")
