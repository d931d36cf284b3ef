"""Runs a simulation in a thread, and connects real loopback sockets to its network.

Virtual time advances by one tick for each poll of the sockets. So it roughly follows real time, but
a busy machine cannot make a broker miss a deadline.
"""

import asyncio
import contextvars
import selectors
import socket
from collections import deque
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress

from streambus_broker.testing import Faults, Simulation

HOST = "127.0.0.1"
TICK_S = 0.004


class Relay(asyncio.Protocol):
    """Copies bytes between a client's socket and a simulated connection."""

    def __init__(self, bridge, client):
        self._bridge, self._client = bridge, client
        self._unsent = bytearray()
        self._transport = None
        self.port = client.getsockname()[1]
        self.drops_responses = False
        client.setblocking(False)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def connection_made(self, transport):
        self._transport = transport
        if self in self._bridge.relays:
            self._bridge.add_reader(self._client, self._read)

    def _read(self):
        data = b""
        with suppress(OSError):
            data = self._client.recv(1 << 20)
        if data:
            self._bridge.on_request(self, data)
            self._transport.write(data)
        else:
            self.close()

    def data_received(self, data):
        if not self.drops_responses:
            self._bridge.on_response()
            self._unsent += data
            self.flush()

    def flush(self):
        if self._unsent:
            with suppress(OSError):
                del self._unsent[: self._client.send(self._unsent)]

    def connection_lost(self, _error):
        self.close()

    def close(self):
        if self in self._bridge.relays:
            self._bridge.relays.remove(self)
            self._bridge.remove_reader(self._client)
            self._client.close()
            if self._transport:
                self._transport.close()


class Bridge(ExitStack):
    """A running simulation. Other threads change it only through `call` and `run`.

    Attributes:
        on_request: Called with a `Relay` and the bytes that its client has sent.
        on_response: Called before any bytes go to a client.
    """

    def __enter__(self):
        self.simulation = Simulation(1, Faults(latency_max_s=0.000_2))
        self.relays = set()
        self.on_request = self.on_response = lambda *_: None
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._sockets = self.enter_context(ExitStack())
        self._calls, self._is_stopping = deque(), False
        self._clients = self.simulation.process("clients", "127.0.9.1")
        # The broker's HTTP port accepts its own sockets, for which it needs these loop methods.
        loop = self.simulation.loop
        loop.add_reader, loop.remove_reader = self.add_reader, self.remove_reader
        loop.connect_accepted_socket = self._connect_accepted_socket
        thread = self.enter_context(ThreadPoolExecutor(1))
        self._running = thread.submit(self.simulation.run, self._poll)
        self.callback(self._running.result)
        self.callback(setattr, self, "_is_stopping", True)
        return self

    def run(self, function, *arguments):
        """Await a coroutine function in the simulation, whose time runs at full speed meanwhile."""
        self._calls.append((result := Future(), function, arguments))
        wait([result, self._running], return_when=FIRST_COMPLETED)
        return (result if result.done() else self._running).result()

    def call(self, function, *arguments):
        async def called():
            return function(*arguments)

        return self.run(called)

    def listen(self):
        """Open a real port that is closed with the bridge."""
        listener = self._sockets.enter_context(socket.create_server((HOST, 0)))
        listener.setblocking(False)
        return listener

    def forward(self):
        """Open a real port that leads to the same port in the simulation, and return its number."""
        listener = self.listen()
        port = listener.getsockname()[1]
        self.call(self.add_reader, listener, lambda: self._relay(listener.accept()[0], port))
        return port

    def add_reader(self, file, *call):
        self.remove_reader(file)
        self._selector.register(file, selectors.EVENT_READ, (call, contextvars.copy_context()))

    def remove_reader(self, file):
        with suppress(KeyError, ValueError):
            self._selector.unregister(file)

    def _relay(self, client, port):
        async def connect():
            try:
                await self.simulation.loop.create_connection(lambda: relay, HOST, port)
            except OSError:
                relay.close()

        self.relays.add(relay := Relay(self, client))
        return self._clients.start(connect)

    async def _connect_accepted_socket(self, factory, client):
        server = await self.simulation.loop.create_server(factory, HOST, 65_536 + client.fileno())
        await self._relay(client, server.address[1])
        server.close()

    async def _poll(self):
        try:
            while not self._is_stopping:
                while self._calls:
                    result, function, arguments = self._calls.popleft()
                    result.set_result(await function(*arguments))
                for relay in self.relays:
                    relay.flush()
                for key, _ in self._selector.select(TICK_S):
                    call, context = key.data
                    self.simulation.loop.call_soon(*call, context=context)
                await asyncio.sleep(TICK_S)
        finally:
            for relay in list(self.relays):
                relay.close()
