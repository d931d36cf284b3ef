"""A TLS client with acks=0 lost its last records if it closed while the broker did not read."""

from __future__ import annotations

import contextlib
import ssl
import threading
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import ProducePartition, ProduceRequest, encode_batch
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from streambus_broker.network.connection import Connection


class Stage:
    """A broker with TLS, a writer, and the broker's end of the writer's connection."""

    def __init__(self, running: EmbeddedBroker, writer: RawClient) -> None:
        self.writer = writer
        assert running.broker is not None
        self._node = running.broker.node
        (self.connection,) = self._node.server.connections

    def call(self, function: Callable[[], None]) -> None:
        done = threading.Event()
        self._node.loop.call_soon_threadsafe(function)
        self._node.loop.call_soon_threadsafe(done.set)
        assert done.wait(20)

    def close_while_held(self) -> Connection:
        pytest.importorskip("uvloop", reason="asyncio reports no end while it is paused")
        transport = self.connection.transport
        self.call(self.connection.hold_requests)
        for _ in range(3):
            self.writer.produce("t", b"v", acks=0)
        self.writer.socket.close()
        wait_until(transport.is_closing)
        return self.connection

    def stored_at_the_end(self) -> int:
        wait_until(lambda: not self._node.server.connections)
        return self._node.logs["t", 0].next_offset


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(tmp_path / "data", security=certificates.broker(1))
    tls = certificates.user("admin").context()
    with EmbeddedBroker(config) as running, RawClient(running.address, tls=tls) as writer:
        writer.create_topic("t", 2, retention_ms="-1")
        wait_until(lambda: not writer.produce("t", b"v", partition=1).error)
        yield Stage(running, writer)


def test_bytes_that_wait_in_the_tls_layer_are_served(stage: Stage) -> None:
    stage.call(stage.close_while_held().release_requests)
    assert stage.stored_at_the_end() == 3


def test_requests_that_wait_for_their_turn_are_served(stage: Stage) -> None:
    large = encode_batch([bytes(300_000)], base_timestamp_ms=1_000)  # more than one turn appends
    small = encode_batch([b"v"], base_timestamp_ms=1_000)
    first = ProduceRequest(
        0, 1_000, (ProducePartition("t", 1, large), ProducePartition("t", 0, small))
    )
    second = ProduceRequest(0, 1_000, (ProducePartition("t", 0, small),))
    secured = stage.writer.socket
    assert isinstance(secured, ssl.SSLSocket)
    data = stage.writer.encode(first) + stage.writer.encode(second)
    secured.sendall(data[:-200])
    stage.call(stage.connection.hold_requests)  # so the rest and close_notify come in one read
    secured.sendall(data[-200:])
    secured.setblocking(False)
    with contextlib.suppress(ssl.SSLWantReadError):
        secured.unwrap()
    stage.call(stage.connection.release_requests)
    assert stage.stored_at_the_end() == 2


def test_nothing_is_served_once_the_broker_has_ended_the_connection(stage: Stage) -> None:
    connection = stage.connection
    stage.call(connection.hold_requests)
    stage.writer.produce("t", b"v", acks=0)
    stage.call(lambda: None)  # the TLS layer reads ahead in this turn
    stage.call(lambda: connection.server.close_with_reason(connection, "revoked", ""))
    stage.call(connection.release_requests)
    assert stage.stored_at_the_end() == 0


def test_the_broker_can_end_a_connection_whose_client_has_left(stage: Stage) -> None:
    connection = stage.close_while_held()
    stage.call(connection.close)
    assert stage.stored_at_the_end() == 0
