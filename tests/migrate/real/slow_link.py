"""A slow link to a local server: 100 ms round-trip time and about 1 MB/s."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import anyio
from anyio.from_thread import start_blocking_portal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from anyio.abc import SocketStream, TaskStatus

_DELAY_S = 0.05
"""For each piece of up to 64 KiB."""


@contextmanager
def delaying_proxy(port: int, server_port: int, unanswered: Collection[int] = ()) -> Iterator[None]:
    """Forward connections from one port to another, with a delay in each direction.

    Small Kafka requests whose API key is in ``unanswered`` are dropped.
    """

    async def forward(client: SocketStream) -> None:
        server = await anyio.connect_tcp("127.0.0.1", server_port)
        async with client, server, anyio.create_task_group() as pumps:
            pumps.start_soon(_pump, client, server, pumps.cancel_scope, unanswered)
            pumps.start_soon(_pump, server, client, pumps.cancel_scope, ())

    async def serve(task_status: TaskStatus[None]) -> None:
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1", local_port=port)
        async with listener:
            task_status.started()
            await listener.serve(forward)

    with start_blocking_portal() as portal:
        serving, _ = portal.start_task(serve)
        try:
            yield
        finally:
            serving.cancel()


async def _pump(
    source: SocketStream, target: SocketStream, both: anyio.CancelScope, dropped: Collection[int]
) -> None:
    with suppress(anyio.BrokenResourceError):
        async for data in source:
            await anyio.sleep(_DELAY_S)
            if int.from_bytes(data[4:6]) not in dropped:
                await target.send(data)
    both.cancel()
