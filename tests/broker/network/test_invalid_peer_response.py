"""A request to another broker waited for its timeout although an invalid response had arrived."""

from __future__ import annotations

import asyncio

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.peers import PeerError, connect
from streambus_protocol import DescribeGroupsResponse, HealthRequest


def test_the_request_fails_with_the_reason() -> None:
    async def ask(address: str) -> None:
        host, _, port = address.rpartition(":")
        link = await connect(host, int(port), cluster_id=None, expect=1, timeout_s=10)
        with pytest.raises(PeerError, match="the peer sent an invalid response"):
            await link.request(HealthRequest(), DescribeGroupsResponse, 10)

    with EmbeddedBroker() as broker:
        asyncio.run(ask(broker.address))
