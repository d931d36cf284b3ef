"""A small request that named one thing thousands of times held the broker for seconds."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    DescribeTopicsRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    MetadataRequest,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import describe_configs, describe_groups, metadata
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        with RawClient(broker.address) as client:
            client.create_topic("t")
        yield broker


@pytest.mark.parametrize(
    "naming",
    [
        MetadataRequest,
        DescribeTopicsRequest,
        lambda names: FetchRequest(0, 1, 1, tuple(FetchPartition(e, 0, 0, -1, 1) for e in names)),
    ],
)
def test_native_requests(running: EmbeddedBroker, naming: Callable[[tuple[str, ...]], Any]) -> None:
    with RawClient(running.address) as client:
        for names in (("t", "t"), ("no topic",) * 100):
            response = client.call(naming(names))
            assert len(getattr(response, "partitions", response[-1])) == len(names)
        assert client.call(naming(("t",) * 100))[0] == ErrorCode.INVALID_REQUEST


def test_kafka_metadata_names_each_topic_once(running: EmbeddedBroker) -> None:
    by_name = (metadata.MetadataRequestTopic(bytes(16), "t"),) * 100
    unknown = [metadata.MetadataRequestTopic(bytes([one]) * 16, "t") for one in range(1, 100)]
    with KafkaClient(running.kafka_address or "") as client:
        (topic,) = client.ask(metadata.MetadataRequest(by_name), 12).topics
        by_id = [metadata.MetadataRequestTopic(topic.topic_id, str(one)) for one in range(100)]
        request = metadata.MetadataRequest((*by_name, *by_id, *unknown, *unknown))
        first, *others = client.ask(request, 12).topics
    assert (topic.name, topic.error_code, first) == ("t", 0, topic)
    assert [(each.error_code, len(each.partitions)) for each in others] == [
        (KafkaErrorCode.UNKNOWN_TOPIC_ID, 0)  # an id takes precedence over a name
    ] * len(unknown)


def test_kafka_descriptions(running: EmbeddedBroker) -> None:
    this_broker = describe_configs.DescribeConfigsResource(4, "1")
    with KafkaClient(running.kafka_address or "") as client:
        settings = client.ask(describe_configs.DescribeConfigsRequest((this_broker,) * 100), 4)
        groups = client.ask(describe_groups.DescribeGroupsRequest(("g",) * 100), 5)
    assert {each.error_code for each in settings.results} == {KafkaErrorCode.INVALID_REQUEST}
    assert {each.error_code for each in groups.groups} == {KafkaErrorCode.INVALID_GROUP_ID}
