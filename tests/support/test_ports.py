"""Two callers could get the same free port, as long as the first had not started its server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.demo import cluster
from streambus_broker.embedded import EmbeddedBroker

if TYPE_CHECKING:
    import pytest


def test_port_is_reserved_for_its_server(monkeypatch: pytest.MonkeyPatch) -> None:
    [first] = cluster.local_addresses(1)
    likely = [int(first.rpartition(":")[2])] * 1_000_000
    monkeypatch.setattr(cluster, "_PORTS", [*cluster._PORTS, *likely])
    assert first not in cluster.local_addresses(1)
    with EmbeddedBroker(listen=first) as broker:
        assert broker.address == first
