"""Kafka creates topics on first use by default, so the log says when this broker does not."""

import io
import json

import pytest

from streambus_broker import EmbeddedBroker
from streambus_protocol.kafka.messages.metadata import MetadataRequest, MetadataRequestTopic
from tests.support.kafka_client import KafkaClient


@pytest.mark.parametrize(("creates", "warned"), [(False, ["logs"]), (True, [])])
def test_one_warning_names_topic_client_and_remedy(creates, warned):
    log = io.StringIO()
    with (
        EmbeddedBroker(log_stream=log, auto_create_topics=creates) as broker,
        KafkaClient(broker.address) as client,
    ):
        for name, expects_creation in [("logs", True), ("only-described", False)] * 3:
            client.ask(MetadataRequest((MetadataRequestTopic(name=name),), expects_creation), 9)
    events = map(json.loads, log.getvalue().splitlines())
    warnings = [each for each in events if "auto_create_topics" in each.get("remedy", "")]
    assert [each["topic"] for each in warnings] == warned
    assert all(each["client"] and each["address"] == "127.0.0.1" for each in warnings)
