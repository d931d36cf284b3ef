"""One request with very many topics or settings held the broker, though it changed nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.admin.topics import CreateTopicsTranslation
from streambus_protocol import CreateTopicsRequest, ErrorCode, NewTopic
from streambus_protocol.kafka.messages import create_topics
from tests.broker.raw import RawClient

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker() as broker:
        yield broker


def test_kafka_names_are_not_compared_pairwise(running: EmbeddedBroker) -> None:
    compared = []

    class Name(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    topics = tuple(create_topics.CreatableTopic(Name(number), 1, 1) for number in range(200))
    assert running.broker is not None
    CreateTopicsTranslation(create_topics.CreateTopicsRequest(topics), 7, running.broker.node)
    assert len(compared) <= len(topics)


@pytest.mark.real_time
def test_a_small_request_overtakes_a_large_one(running: EmbeddedBroker) -> None:
    misspelt = NewTopic("t", 1, 1, {"retention_mss": "1"})
    with RawClient(running.address) as client:
        large, small = (CreateTopicsRequest((misspelt,) * n, 60_000, True) for n in (2_000, 1))
        client.socket.sendall(client.encode(large) + client.encode(small))
        assert [len(client.receive().topics) for _ in range(2)] == [1, 2_000]


def test_unknown_settings_are_not_explained_by_the_thousand(running: EmbeddedBroker) -> None:
    with RawClient(running.address) as client:
        refusal = client.create_topic("t", 1, **{f"n{number}": "1" for number in range(1_000)})
    assert refusal.error == ErrorCode.INVALID_CONFIG
    assert len(refusal.detail) < 1_000
