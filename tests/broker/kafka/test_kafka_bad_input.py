"""Any input from a Kafka client gets a response or a disconnect, and harms no other client."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import api_versions
from tests.protocol.kafka.random_messages import random_message
from tests.support.kafka_client import KafkaClient
from tests.support.seeds import chosen_seed
from tests.support.slices import sliced

if TYPE_CHECKING:
    from collections.abc import Iterator

MAY_WAIT = {1, 11, 14}
"""Fetch, JoinGroup and SyncGroup: a damaged time may be a long one."""


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


def connect(running: EmbeddedBroker) -> KafkaClient:
    assert running.kafka_address is not None
    return KafkaClient(running.kafka_address)


def senseless(rng: random.Random, key: int) -> tuple[Any, int]:
    """A request that is well written and means nothing, in a version that is served."""
    served, api = SUPPORTED_APIS[key], kafka.APIS[key]
    version = rng.randint(max(served.version_min, api.version_min), served.version_max)
    request: Any = random_message(rng, api.request, version)
    if hasattr(request, "max_wait_ms"):
        request = request._replace(max_wait_ms=10)
    if hasattr(request, "acks"):
        request = request._replace(acks=1)  # acks=0 gets no response
    return request, version


def unexpected(running: EmbeddedBroker) -> int:
    assert running.broker is not None
    return running.broker.node.server.unexpected_errors


def test_nonsensical_requests_get_a_response(running: EmbeddedBroker) -> None:
    seed = chosen_seed()
    rng = random.Random(seed)
    with connect(running) as client:
        client.create("a")
        for _ in range(sliced(ci=10, full=40)):
            for key in SUPPORTED_APIS:
                request, version = senseless(rng, key)
                assert type(client.ask(request, version)) is kafka.APIS[key].response
    assert unexpected(running) == 0


def test_damaged_requests_are_answered_or_end_the_connection(running: EmbeddedBroker) -> None:
    seed = chosen_seed()
    rng = random.Random(seed)
    client, ended = connect(running), 0
    for _ in range(20):
        for key in SUPPORTED_APIS.keys() - MAY_WAIT:
            request, version = senseless(rng, key)
            frame = bytearray(kafka.encode_request(request, version, 7, "damaged"))
            for _ in range(rng.randint(1, 3)):
                frame[rng.randrange(21, len(frame) + 1) - 1] = rng.randrange(256)
            # A request without a response is followed by one that has one.
            behind = kafka.encode_request(api_versions.ApiVersionsRequest("a", "1"), 3, 8)
            try:
                client.socket.sendall(frame + behind)
                while int.from_bytes(client.receive_frame()[:4], "big") != 8:
                    pass
            except OSError:
                ended += 1
                client.socket.close()
                client = connect(running)
    client.socket.close()
    assert ended > 0
    assert unexpected(running) == 0
