"""The handshake timeout limits the client's delays, and not its wait for a busy broker."""

import ssl
import time
from contextlib import ExitStack
from functools import partial

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.scheduler import Flow
from streambus_protocol import HandshakeRequest, HandshakeResponse
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until


def test_only_the_silent_client_times_out_behind_other_work(tmp_path):
    with ExitStack() as stack:
        config = config_for(tmp_path, handshake_timeout_ms=2000)
        running = stack.enter_context(EmbeddedBroker(config))
        server = running.broker.node.server

        def work(until_tick):
            if server.tick < until_tick:
                time.sleep(0.01)

        def queue_work():
            for _ in range(1000):
                server.scheduler.defer(Flow(), partial(work, server.tick + 5))

        server.loop.call_soon_threadsafe(queue_work)
        wait_until(lambda: server.scheduler.waiting_count)
        silent = stack.enter_context(RawClient(running.address, handshake=False))
        waiting = stack.enter_context(RawClient(running.address))
        assert isinstance(waiting.handshake, HandshakeResponse)
        assert silent.is_closed()
        assert server.close_counts == {"handshake_timeout": 1}


def test_a_flood_of_requests_does_not_extend_the_time_to_log_in(tmp_path):
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), handshake_timeout_ms=2000
    )
    tls = ssl.create_default_context(cafile=f"{config.security}/ca.crt")
    with EmbeddedBroker(config) as running:
        server = running.broker.node.server
        with RawClient(running.address, tls=tls) as client:
            requests = client.encode(HandshakeRequest("raw", "0", None)) * 1000

            def flood(until_tick):
                client.socket.sendall(requests)  # so that a backlog always waits for its turn
                while server.tick < until_tick:
                    client.socket.sendall(requests)
                    for _ in range(1000):
                        client.receive_frame()

            with pytest.raises(OSError, match=r"closed|reset|pipe|EOF"):
                flood(server.tick + 10)
        assert server.close_counts == {"handshake_timeout": 1}
