"""With ``acks=0`` a blocking producer's later records overtook earlier ones at a slow broker.

A metadata request took the records' connection, or closed it by its timeout. The next records then
left on another connection.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from typing import TYPE_CHECKING

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_client import Admin, Producer
from tests.client.producer.test_idempotence import SwallowingProxy, values_of
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


class HoldingProxy(SwallowingProxy):
    """Holds the first record back, and everything behind it on the same connection."""

    def __init__(self, port: int, broker_port: int) -> None:
        self.released = threading.Event()
        super().__init__(port, broker_port)

    def _pump(self, source: socket.socket, target: socket.socket, answers: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if b"first" in data and not answers:
                    self.released.wait()
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
        target.close()

    def close(self) -> None:
        self.released.set()
        super().close()


@pytest.mark.parametrize("method", ["send", "submit"])
def test_a_metadata_request_between_two_records(tmp_path: Path, method: str) -> None:
    port, broker_port = free_ports(2)
    address = f"127.0.0.1:{port}"
    config = BrokerConfig(
        data_dir=str(tmp_path), listen=f"127.0.0.1:{broker_port}", advertise=address, http="off"
    )
    proxy = HoldingProxy(port, broker_port)
    with contextlib.closing(proxy), EmbeddedBroker(config), Admin(address) as admin:
        admin.create_topic("t")
        with Producer(address, acks=0, metadata_age_ms_max=10) as producer:
            for value in (b"first", b"second"):
                getattr(producer, method)("t", value)
                producer.flush()
                time.sleep(0.02)  # the metadata is too old afterwards
            assert values_of(address, "t") == []
            proxy.released.set()
            wait_until(lambda: len(values_of(address, "t")) == 2)
        assert values_of(address, "t") == [b"first", b"second"]
    for thread in proxy._threads:
        thread.join(10)
