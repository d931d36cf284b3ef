"""A network line on loopback: TCP proxies with a round-trip time and a shared bandwidth."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

from streambus_broker import EmbeddedBroker
from tests.support.ports import free_ports

_BURST_S = 0.02  # lets a line catch up after a late timer


class Line:
    """A line; use it in a ``with`` block. Its attributes may change at any time.

    Attributes:
        rtt_ms: The round-trip time.
        mbit: The rate of each direction, shared by all connections; None is unlimited. If it is set
            from the start, the proxies have small buffers, so that bytes queue up at the sender.
        silent: The proxies' addresses that carry nothing, and send no reset either.
        targets: The address behind each proxy's address.
        carried: The bytes so far, by direction: ``up`` is towards the server, ``down`` is back.
        drops: Decides whether a piece that a client has sent is discarded.
        edits: Receives the bytes of each read, in either direction, and returns those to forward.
    """

    def __init__(self, rtt_ms=0.0, mbit=None):
        self.rtt_ms, self.mbit = rtt_ms, mbit
        self.silent, self.targets, self.carried = set(), {}, Counter()
        self.drops = lambda _: False
        self.edits = lambda data: data
        self._is_narrow = mbit is not None
        self._free_at = {"up": 0.0, "down": 0.0}
        self._tasks = set()

    def __enter__(self):
        self._listeners = ExitStack()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_):
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self._listeners.close()

    def proxy(self, target, port=0):
        """Open a proxy to an address, and return the proxy's address."""
        listener = self._listeners.enter_context(self._socket())
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, bool(port))  # see `free_ports`
        listener.bind(("127.0.0.1", port))
        listener.listen(512)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.targets[address] = target
        self._loop.call_soon_threadsafe(self._loop.add_reader, listener, self._accept, listener)
        return address

    @contextmanager
    def broker(self, **settings):
        """Run a broker that advertises a proxy, and yield that address."""
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        address = self.proxy(listen)
        with EmbeddedBroker(listen=listen, advertise=address, **settings):
            yield address

    def _socket(self):
        made = socket.socket()
        made.setblocking(False)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._is_narrow:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
        return made

    async def _stop(self):
        self.targets.clear()
        await asyncio.sleep(0)  # a task must have started to close its socket
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, listener):
        near, _ = listener.accept()
        near.setblocking(False)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        if target := self.targets.get(address):
            self._tasks.add(task := self._loop.create_task(self._serve(near, address, target)))
            task.add_done_callback(self._tasks.discard)
        else:
            near.close()

    async def _serve(self, near, address, target):
        host, port = target.split(":")
        with near, self._socket() as far:
            try:
                await asyncio.sleep(self.rtt_ms / 1000)  # TCP's handshake
                await self._wait_while_silent(address)
                await self._loop.sock_connect(far, (host, int(port)))
                async with asyncio.TaskGroup() as group:
                    for direction, source, sink in (("up", near, far), ("down", far, near)):
                        in_flight = asyncio.Queue(1024)
                        group.create_task(self._read(source, in_flight, direction, address))
                        group.create_task(self._write(sink, in_flight))
            except* OSError:
                pass

    async def _wait_while_silent(self, address):
        while address in self.silent:
            await asyncio.sleep(0.05)

    async def _read(self, source, in_flight, direction, address):
        loop = self._loop
        while True:
            data = b""
            with suppress(OSError):
                data = await loop.sock_recv(source, 8192 if self.mbit else 1 << 18)
            await self._wait_while_silent(address)
            if data and direction == "up" and self.drops(data):
                continue
            self.carried[direction] += len(data)
            if mbit := self.mbit:
                begins = max(self._free_at[direction], loop.time() - _BURST_S)
                self._free_at[direction] = begins + len(data) * 8 / (mbit * 1e6)
            await asyncio.sleep(self._free_at[direction] - loop.time())
            await in_flight.put((loop.time() + self.rtt_ms / 2000, self.edits(data)))
            if not data:
                return

    async def _write(self, sink, in_flight):
        while True:
            arrives_at, data = await in_flight.get()
            await asyncio.sleep(arrives_at - self._loop.time())
            if not data:
                raise ConnectionResetError
            await self._loop.sock_sendall(sink, data)
