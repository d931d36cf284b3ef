"""Heartbeats that come by the thousand are served in batches, as if the network delayed them."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network import coalescing
from streambus_client import Admin
from streambus_protocol import (
    ApiKey,
    DescribeGroupsRequest,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
)
from tests.broker.raw import RawClient
from tests.coordinators.scenario import GroupScenario
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

JOIN = GroupHeartbeatRequest(
    "g", "consumer", "m", 1, True, False, None, "c", None, ("t",), (), (), (), True, 0, 0
)
BEAT = JOIN._replace(sequence=2, joining=False)
LEAVE = BEAT._replace(leaving=True)


class Joined:
    """A broker with one member of a group."""

    def __init__(self, embedded: EmbeddedBroker, client: RawClient, admin: Admin) -> None:
        assert embedded.broker is not None
        self.server = embedded.broker.node.server
        self.route = self.server.routes[ApiKey.GROUP_HEARTBEAT << 8]
        self.client, self.admin = client, admin
        wait_until(lambda: not client.call(JOIN).error, "a coordinator")

    def send_alone(self, request: tuple[Any, ...]) -> None:
        """Send a request, and wait until the broker has read it."""
        frame = self.client.encode(request)
        wanted = self.server.bytes_in + len(frame)
        self.client.socket.sendall(frame)
        wait_until(lambda: self.server.bytes_in >= wanted, "the read")


@pytest.fixture
def joined() -> Iterator[Joined]:
    with (
        EmbeddedBroker() as embedded,
        RawClient(embedded.address) as client,
        Admin(embedded.address) as admin,
    ):
        admin.create_topic("t")
        admin.reset_group("first", {})  # has the coordination log made
        yield Joined(embedded, client, admin)


@pytest.fixture
def delayed(joined: Joined, monkeypatch: pytest.MonkeyPatch) -> Joined:
    """No batch is ever due."""
    monkeypatch.setattr(coalescing, "COALESCE_THRESHOLD", -1)
    monkeypatch.setattr(coalescing, "DELAY_S", 3600)
    wait_until(lambda: joined.route.coalesces, "a tick")
    return joined


def test_batching_starts_and_stops_with_load(
    joined: Joined, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coalescing, "COALESCE_THRESHOLD", 5)

    def is_crowded() -> bool:
        for _ in range(10):
            assert isinstance(joined.client.call(BEAT), GroupHeartbeatResponse)
        return joined.route.coalesces

    wait_until(is_crowded, "batches")
    assert not joined.client.call(BEAT).error
    wait_until(lambda: not joined.route.coalesces, "the end of the batches")


def test_another_request_neither_overtakes_nor_waits(delayed: Joined) -> None:
    served = delayed.route.stats.requests
    delayed.send_alone(LEAVE)
    assert delayed.route.stats.requests == served
    delayed.client.send(DescribeGroupsRequest(("g",), details=True))
    answers = {type(each): each for each in (delayed.client.receive(), delayed.client.receive())}
    assert not answers.pop(GroupHeartbeatResponse).error
    [described] = answers.values()
    assert not described.groups[0].members


def test_a_heartbeat_counts_although_its_client_closes(delayed: Joined) -> None:
    served = delayed.route.stats.requests
    delayed.send_alone(LEAVE)
    delayed.client.socket.shutdown(socket.SHUT_WR)
    wait_until(lambda: delayed.route.stats.requests == served + 1, "the heartbeat")


def test_a_flood_of_heartbeats_is_not_kept(delayed: Joined) -> None:
    served = delayed.route.stats.requests
    for _ in range(20):
        delayed.send_alone(BEAT._replace(client_id="c" * 1000))
    wait_until(lambda: delayed.route.stats.requests > served, "the first heartbeats")


@pytest.mark.parametrize("seed", [0, pytest.param(10, marks=full_only)])
def test_groups_hold_under_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = GroupScenario(seed, 3.0, short=True).run()
    assert GroupScenario(seed, 3.0, short=True).run() == plain
    monkeypatch.setattr(coalescing, "COALESCE_THRESHOLD", -1)
    assert GroupScenario(seed, 3.0, short=True).run() != plain, "no heartbeat has waited"
