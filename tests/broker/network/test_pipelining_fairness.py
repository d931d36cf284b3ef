"""Costly requests that came in one read held the broker until it had answered them all."""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import MetadataRequest
from tests.broker.raw import RawClient

NEEDS_A_TURN = MetadataRequest(("unknown",))
"""The broker handles this request in a separate task."""


def place_of(client: RawClient, place: int, requests: list[MetadataRequest]) -> int:
    """Send requests in one write; return the position of the given request's response."""
    client.socket.sendall(b"".join(map(client.encode, requests)))
    order = [client.receive_frame().correlation_id for _ in requests]
    return order.index(min(order) + place)


def test_a_task_runs_between_costly_requests() -> None:
    with EmbeddedBroker() as running, RawClient(running.address, timeout_s=120) as client:
        client.create_topic("wide", 1_000)
        assert place_of(client, 0, [NEEDS_A_TURN, *[MetadataRequest(("wide",))] * 1_200]) < 1_200


def test_a_task_runs_between_listings_of_all_topics() -> None:
    with EmbeddedBroker() as running, RawClient(running.address) as client:
        assert place_of(client, 20, [*[MetadataRequest(None)] * 20, NEEDS_A_TURN]) < 20


def test_a_task_runs_between_many_cheap_requests() -> None:
    with EmbeddedBroker() as running, RawClient(running.address) as client:
        client.create_topic("t", 1)
        assert place_of(client, 0, [NEEDS_A_TURN, *[MetadataRequest(("t",))] * 600]) < 600
