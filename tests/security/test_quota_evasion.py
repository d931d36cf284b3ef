"""A user with a quota tries to take more than it allows."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPSConnection
from typing import TYPE_CHECKING

import pytest
from crc32c import crc32c

from streambus_broker.controller.quotas import HANDLER
from streambus_broker.requests.meters import BYTES_IN, BYTES_OUT, CHANGES
from streambus_protocol import (
    AlterUserRequest,
    FetchPartition,
    FetchRequest,
    LinkFetchRequest,
    LinkPosition,
    SchemasRequest,
    kafka,
)
from streambus_protocol.kafka.messages.metadata import MetadataRequest as KafkaMetadataRequest
from streambus_protocol.kafka.messages.produce import PartitionProduceData as Data
from streambus_protocol.kafka.messages.produce import ProduceRequest, TopicProduceData
from tests.broker.raw import RawClient

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.security.conftest import Target

LARGE = 200_000


@pytest.fixture(scope="module", autouse=True)
def _filled(target: Target) -> None:
    with RawClient(target.address, tls=target.root.context()) as client:
        assert client.produce("mine", bytes(LARGE), acks=-1).error == 0


@pytest.fixture(autouse=True)
def _without_quota(target: Target) -> Iterator[None]:
    yield
    target.admin.alter_quota("bob", dict.fromkeys((BYTES_IN, BYTES_OUT, CHANGES, HANDLER)))


def owed_ms(target: Target) -> int:
    """The throttle time reported to bob."""
    with target.raw() as client:
        found: int = client.call(FetchRequest(0, 0, 0, ())).throttle_ms
    return found


def test_a_reader_that_does_not_wait_gets_no_more_records(target: Target) -> None:
    target.grant("read mine")
    target.admin.alter_quota("bob", {BYTES_OUT: 1_000})
    with target.raw() as client:
        assert len(client.fetch("mine", 0).batches) > LARGE
    with target.raw() as client:
        assert not client.fetch("mine", 0).batches
    with target.raw() as client:
        wanted = (FetchPartition("mine", 0, 0, -1, LARGE),)
        response = client.call(FetchRequest(0, 1, LARGE, wanted, session_epoch=0, slots=(0,)), 3)
        assert response.throttle_ms
        assert not response.partitions[0].batches
    with target.kafka() as kafka_client:
        assert not kafka_client.fetch("mine").records
    assert target.embedded.broker is not None
    topic_id = target.embedded.broker.node.state.topics["mine"].topic_id
    with target.raw() as link:
        position = LinkPosition("mine", topic_id, 0, 0, -1)
        [data] = link.call(LinkFetchRequest(0, 1 << 20, (position,))).partitions
    assert (data.error, len(data.batches), data.end.offset, data.high_watermark) == (0, 0, 0, 1)


def test_a_change_of_grants_forgives_no_debt(target: Target) -> None:
    target.grant("read mine", "manage user:pet")
    target.admin.add_user("pet", "password")
    target.admin.alter_quota("bob", {BYTES_OUT: 1_000})
    with target.raw() as client:
        client.fetch("mine", 0)
    with target.raw() as client:
        assert not client.call(AlterUserRequest("remove", "pet", ())).error
    assert owed_ms(target) > 60_000


def test_unpacking_the_batches_of_kafka_counts_as_a_handlers_time(target: Target) -> None:
    target.grant("write secret")
    batch = kafka.encode_record_batch([b""] * 30_000, base_timestamp_ms=1_000)
    miscounted = batch[21:-1] + b"\x7e"  # the last record claims headers: no handler is called
    broken = batch[:17] + crc32c(miscounted).to_bytes(4) + miscounted
    target.admin.alter_quota("bob", {HANDLER: 1})
    request = ProduceRequest(
        None, -1, 1_000, (TopicProduceData("secret", partition_data=(Data(0, broken),) * 5),)
    )
    with target.kafka() as client:
        client.ask(KafkaMetadataRequest(()), 9)  # a first request is short
        assert client.ask(request, 9).throttle_time_ms


@pytest.mark.parametrize("limit", [BYTES_IN, BYTES_OUT])
def test_the_registry_over_http_counts_bytes(target: Target, limit: str) -> None:
    target.grant("write subject:wordy")
    schema = {"schema": json.dumps({"type": "fixed", "name": "F", "size": 1, "doc": "x" * LARGE})}
    target.admin.schema_registry("POST", "/subjects/wordy/versions", schema)
    target.admin.alter_quota("bob", {limit: 1_000})
    address, context = str(target.embedded.http_address), target.bob.context()
    with closing(HTTPSConnection(address, timeout=60, context=context)) as connection:
        connection.request("POST", "/subjects/wordy", json.dumps(schema))
        assert len(connection.getresponse().read()) > LARGE
    assert owed_ms(target) > 60_000


def test_a_new_schema_counts_as_a_change_and_a_known_one_does_not(target: Target) -> None:
    target.grant("write subject:counted-*")
    target.admin.alter_quota("bob", {CHANGES: 6})

    def register(subject: str) -> None:
        body = json.dumps({"schema": '"int"'}).encode()
        with target.raw() as client:
            request = SchemasRequest("POST", f"/subjects/{subject}/versions", body)
            assert client.call(request).status == 200

    for _ in range(12):
        register("counted-again")
    assert not owed_ms(target)
    for number in range(12):
        register(f"counted-{number}")
    assert owed_ms(target)
