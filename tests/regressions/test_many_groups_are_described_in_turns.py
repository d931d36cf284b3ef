"""Kafka's requests to describe many groups held the broker until the last was described."""

from __future__ import annotations

from typing import Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from streambus_protocol.kafka.messages.describe_groups import DescribeGroupsRequest
from tests.support.kafka_client import KafkaClient

NAMES = tuple(f"group-{each}" for each in range(50_000))


@pytest.mark.parametrize("kind", [DescribeGroupsRequest, ConsumerGroupDescribeRequest])
def test_the_loop_turns_while_they_are_described(kind: Any) -> None:
    with EmbeddedBroker(kafka=True) as running, KafkaClient(running.kafka_address or "") as client:
        client.create("t")  # large frames are taken from now on
        assert running.broker is not None
        loop, pipeline, turns = running.broker.node.loop, running.broker.pipeline, list[int]()

        def watch() -> None:
            """Count the turns of the loop that find the request unanswered."""
            if pipeline.task_count:
                turns.append(1)
            if pipeline.task_count or not turns:
                loop.call_soon(watch)

        loop.call_soon_threadsafe(watch)
        answer = client.ask(kind(NAMES), 1)
    assert tuple(each.group_id for each in answer.groups) == NAMES
    assert len(turns) > 3
