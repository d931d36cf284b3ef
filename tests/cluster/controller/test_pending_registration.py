"""Found by the simulator: a broker registered twice within 70 ms.

The first keepalive arrived before the controller had applied the registration. The controller
reported the session as expired. The second session cost the broker its leaderships.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_protocol import (
    APIS,
    ApiKey,
    ErrorCode,
    FrameDecoder,
    KeepaliveRequest,
    KeepaliveResponse,
    decode_message,
    encode_message,
)
from tests.cluster.calm import ScriptedCluster

if TYPE_CHECKING:
    from streambus_broker.network.connection import Connection

AHEAD = 1_000_000


def test_broker_ahead_of_the_controller_retries() -> None:
    cluster = ScriptedCluster(11)

    async def script() -> None:
        await cluster.ready()
        controller = cluster.controller()
        broker = controller.broker
        assert broker is not None
        api = APIS[ApiKey.KEEPALIVE]
        route = broker.node.server.routes[api.key << 8 | api.version_max]
        came = route.handler
        codes: list[int] = []

        def behind(
            connection: Connection, version: int, correlation_id: int, body: bytes
        ) -> bytes | None:
            # As if all that this controller has applied came before the sender's registration.
            request = decode_message(KeepaliveRequest, body, version)
            ahead = request._replace(broker_epoch=request.broker_epoch + AHEAD)
            frame = came(connection, version, correlation_id, encode_message(ahead, version))
            assert frame is not None
            [answer] = FrameDecoder(1 << 20).receive(frame)
            codes.append(decode_message(KeepaliveResponse, answer.body, version).error)
            return frame

        sessions = dict(broker.node.state.registrations)
        route.handler = behind
        await cluster.until(lambda: len(codes) >= 6, "keepalives")
        route.handler = came
        assert set(codes) == {ErrorCode.OFFSET_NOT_AVAILABLE}
        await asyncio.sleep(2.0)  # longer than a session
        assert broker.node.state.registrations == sessions
        assert all(
            host.node is not None and not host.node.is_lease_expired() for host in cluster.hosts.all
        )

    cluster.run(script)
