"""Resolving a name and all its addresses shared one short time limit: brokers never connected."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from streambus_broker.network.peers import connect
from tests.cluster.calm import ScriptedCluster


def test_a_broker_is_reached_behind_a_slow_resolver_and_a_dead_address() -> None:
    cluster = ScriptedCluster(1)

    async def script() -> None:
        await cluster.ready()
        node = cluster.controller().node
        assert node is not None
        assert node.registration is not None
        host, port = node.registration.host, node.registration.port

        async def resolve(*_: object, **__: object) -> Any:
            await asyncio.sleep(5)  # the first name server is down
            kind = socket.AF_INET, socket.SOCK_STREAM, 0, ""
            return [(*kind, (address, port)) for address in ("192.0.2.1", host)]

        loop: Any = asyncio.get_running_loop()
        loop.getaddrinfo = resolve
        peer = await connect("broker.example", port, cluster_id=None, expect=None, timeout_s=2)
        peer.close()
        assert peer.broker_id == node.config.node_id

    cluster.run(script)
