"""A thousand waiting fetches of one client made the broker refuse other clients as too busy."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    CreateTopicsRequest,
    CreateTopicsResponse,
    ErrorCode,
    HandshakeRequest,
    LinkFetchRequest,
    LinkPosition,
    NewTopic,
)
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

TASKS_MAX, WAIT_MS = 1_000, 120_000


def test_only_the_client_with_the_fetches_is_refused(tmp_path: Path) -> None:
    config = config_for(tmp_path, fetch_wait_ms_max=WAIT_MS)
    with EmbeddedBroker(config) as running, RawClient(running.address) as other:
        assert running.broker is not None
        node, pipeline = running.broker.node, running.broker.pipeline
        other.create_topic("t", retention_ms="-1")
        wait_until(lambda: ("t", 0) in node.logs and not pipeline.task_count)
        position = LinkPosition("t", node.state.topics["t"].topic_id, 0, 0, -1)
        with RawClient(running.address) as greedy:
            for _ in range(TASKS_MAX + 1):
                greedy.send(LinkFetchRequest(WAIT_MS, 1, (position,)))
            assert greedy.receive().error == ErrorCode.TOO_BUSY
            answer = other.call(CreateTopicsRequest((NewTopic("u", 1, -1, {}),), 20_000, False))
            other.produce("t", b"ends the fetches")
            assert isinstance(answer, CreateTopicsResponse)
            assert not answer.topics[0].error


def test_a_closed_connection_counts_until_its_requests_have_ended(tmp_path: Path) -> None:
    """A client left its requests behind, and got room for more with each new connection."""
    config = config_for(tmp_path, fetch_wait_ms_max=WAIT_MS, connections_per_address_max=2)
    with EmbeddedBroker(config) as running, RawClient(running.address) as other:
        assert running.broker is not None
        node, pipeline = running.broker.node, running.broker.pipeline
        other.create_topic("t", retention_ms="-1")
        wait_until(lambda: ("t", 0) in node.logs and not pipeline.task_count)
        position = LinkPosition("t", node.state.topics["t"].topic_id, 0, 0, -1)
        with RawClient(running.address) as greedy:
            for _ in range(2):
                greedy.send(LinkFetchRequest(WAIT_MS, 1, (position,)))
            wait_until(lambda: node.waits.count == 2)
        wait_until(lambda: len(node.server.connections) == 1)
        with RawClient(running.address, handshake=False) as again, pytest.raises(ConnectionError):
            again.call(HandshakeRequest("raw", "0", None))
        other.produce("t", b"ends the fetches")
        wait_until(lambda: not pipeline.task_count and node.server.admission.open_count == 1)
        with RawClient(running.address) as again:
            assert not again.handshake.error
