"""A client's backlog of small requests limits the broker's receive buffer."""

import asyncio
import socket
import sys

import pytest

from streambus_broker.broker import Broker
from streambus_broker.config import BrokerConfig
from streambus_protocol import kafka
from streambus_protocol.kafka.messages.api_versions import ApiVersionsRequest


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's tcp_info")
def test_buffer_is_limited_only_after_a_backlog(tmp_path):
    async def main():
        config = BrokerConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", http="off")
        async with Broker(config) as broker:
            reader, writer = await asyncio.open_connection(*broker.node.advertised)
            sizes = []
            for count in (1, 200):
                writer.write(count * kafka.encode_request(ApiVersionsRequest(), 0, 1, "test"))
                for _ in range(count):
                    await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                (connection,) = broker.node.server.connections
                accepted = connection.transport.get_extra_info("socket")
                sizes.append(accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF))
            writer.close()
            await writer.wait_closed()
        assert sizes[0] != sizes[1] == 256 * 1024

    asyncio.run(main())
