"""A link to a broker that adds latency in both directions."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def slow_link(target: str, delay_s: float) -> Iterator[str]:
    """Give an address behind which the broker at ``target`` is ``delay_s`` away.

    The broker's advertised address is rewritten on the way, so that clients stay on the link.
    """
    host, port = target.split(":")
    started = threading.Event()
    found: dict[str, object] = {}
    writers: list[asyncio.StreamWriter] = []

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection(host, int(port))
        writers.extend((writer, there[1]))
        mine = int(str(found["port"]))
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(
                _forward(reader, there[1], delay_s, b"", b""),
                _forward(there[0], writer, delay_s, _uint16(int(port)), _uint16(mine)),
            )

    async def serve() -> None:
        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        found["port"] = server.sockets[0].getsockname()[1]
        found["loop"] = asyncio.get_running_loop()
        found["stop"] = stop = asyncio.Event()
        started.set()
        await stop.wait()
        server.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(2 * delay_s)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    started.wait()
    try:
        yield f"127.0.0.1:{found['port']}"
    finally:
        loop, stop = found["loop"], found["stop"]
        assert isinstance(loop, asyncio.AbstractEventLoop)
        assert isinstance(stop, asyncio.Event)
        loop.call_soon_threadsafe(stop.set)
        thread.join()


def _uint16(port: int) -> bytes:
    """A port as a message holds it."""
    return b"\xcd" + port.to_bytes(2, "big")


async def _forward(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    delay_s: float,
    old: bytes,
    new: bytes,
) -> None:
    loop = asyncio.get_running_loop()
    while data := await reader.read(65536):
        if old:
            data = data.replace(old, new)
        loop.call_later(delay_s, writer.write, data)
    loop.call_later(delay_s, writer.close)
