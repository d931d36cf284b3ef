"""Broker-side schema validation of records, on the native and Kafka ports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client.errors import BrokerError
from streambus_protocol import ErrorCode
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.schemas.conftest import RestClient


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(http="127.0.0.1:0", kafka=True) as serving:
        yield serving


def named(schema_id: int, data: bytes = b"") -> bytes:
    return b"\0" + schema_id.to_bytes(4, "big") + data


def test_records_without_a_schema_of_the_topic_are_refused(
    broker: EmbeddedBroker, rest: RestClient
) -> None:
    number, other = (
        rest.register_ok("orders-value", record("a")),
        rest.register_ok("b-value", record("b")),
    )
    with Admin(broker.address) as admin, Producer(broker.address) as producer:
        admin.create_topic("orders", config={"schema_validation": "subject"})
        for value in (named(number, b"x"), None):
            assert producer.send("orders", value, key=b"any").offset >= 0
        for value in (b"", b"plain text", named(other), named(10**9)):
            with pytest.raises(BrokerError, match="schema") as info:
                producer.send("orders", value)
            assert info.value.code == ErrorCode.UNKNOWN_SCHEMA
        admin.alter_topic("orders", config={"schema_validation": "known"})
        assert producer.send("orders", named(other)).offset == 2
        rest.register_ok("orders-key", record("k"))
        admin.alter_topic("orders", config={"schema_validation": "subject"})
        with pytest.raises(BrokerError, match="key"):
            producer.send("orders", named(number), key=b"plain")
        rest.call("DELETE", "/subjects/orders-value")
        with pytest.raises(BrokerError, match="not a version of orders-value"):
            producer.send("orders", named(number))
        admin.alter_topic("orders", config={"schema_validation": None})
        assert producer.send("orders", b"plain text").offset == 3


def test_kafka_clients_get_invalid_record_error(broker: EmbeddedBroker, rest: RestClient) -> None:
    kafka: Any = pytest.importorskip("confluent_kafka", reason="confluent-kafka is not installed")
    number = rest.register_ok("kafka-value", record("a"))
    with Admin(broker.address) as admin:
        admin.create_topic("kafka", config={"schema_validation": "subject"})
    codes: list[int | None] = []
    producer = kafka.Producer({"bootstrap.servers": broker.kafka_address})
    for value in (named(number), b"plain text"):
        producer.produce(
            "kafka", value, callback=lambda error, _: codes.append(error and error.code())
        )
        producer.flush(30)
    assert codes == [None, kafka.KafkaError.INVALID_RECORD]
