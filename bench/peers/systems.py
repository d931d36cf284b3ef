"""StreamBus, NATS JetStream and Redis Streams behind one interface, each with its usual client.

An instance is one topic. Libraries are imported on use, so that a process holds only one of them.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

from bench import servers

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

OURS, NATS, REDIS = "StreamBus", "NATS", "Redis"
VALUE = os.urandom(300)
KEYS = 1_000
_WAIT_S = 4
"""The longest wait of one read; redis-py's socket times out after 5 s."""
_REDIS_ACK_RECORDS = 200


class System(AsyncExitStack):
    """A topic and its clients, which close with the ``async with`` block."""

    def __init__(self, address: str, topic: str, *, fsync: bool) -> None:
        super().__init__()
        self.address, self.topic, self.fsync = address, topic, fsync

    @staticmethod
    def server(*, fsync: bool) -> AbstractContextManager[str]:
        """Run a server, and give its address."""
        raise NotImplementedError

    async def create(self) -> None:
        """Connect, and create the topic."""
        raise NotImplementedError

    def send(self, number: int) -> Awaitable[object]:
        """Send one record, whose key follows from ``number``, and wait for the acknowledgement."""
        raise NotImplementedError

    def blocking_sender(self) -> Callable[[int], object]:
        """Return a blocking `send` that threads can share."""
        raise NotImplementedError

    async def join(self) -> None:
        """Join a group that reads the topic from its start."""
        raise NotImplementedError

    @asynccontextmanager
    async def backlog(self) -> AsyncIterator[None]:
        """After the block, a group member is ready to fetch the records that the block sent."""
        yield
        await self.join()

    async def read(self, count_max: int) -> int:
        """Wait for records as the group's member; return their number, or 0 after `_WAIT_S`."""
        raise NotImplementedError


class _StreamBus(System):
    """Six partitions; ``acks`` decides whether the broker syncs first."""

    @staticmethod
    def server(*, fsync: bool) -> AbstractContextManager[str]:  # noqa: ARG004 - see the class
        return servers.broker()

    async def create(self) -> None:
        self.library, self._acks = import_module("streambus_client"), "all" if self.fsync else 1
        async with self.library.AsyncAdmin(self.address) as admin:
            await admin.create_topic(self.topic, partitions=6)
        producer = self.library.AsyncProducer(self.address, acks=self._acks)
        self.producer = await self.enter_async_context(producer)

    def send(self, number: int) -> Awaitable[object]:
        return self.producer.send(self.topic, VALUE, key=b"%d" % (number % KEYS))

    def blocking_producer(self) -> Any:
        """Open a blocking producer."""
        return self.enter_context(self.library.Producer(self.address, acks=self._acks))

    def blocking_sender(self) -> Callable[[int], object]:
        producer = self.blocking_producer()
        return lambda number: producer.send(self.topic, VALUE, key=b"%d" % (number % KEYS))

    async def join(self) -> None:
        self._consumer = await self.enter_async_context(
            self.library.AsyncConsumer(self.address, self.topic, group=self.topic, start="earliest")
        )
        while not self._consumer.assignment():  # a poll joins the group
            await self._consumer.poll(timeout=0.05)

    @asynccontextmanager
    async def backlog(self) -> AsyncIterator[None]:
        await self.join()  # joining afterwards would prefetch the backlog before it is timed
        await self._consumer.pause()
        yield
        await self._consumer.resume()

    async def read(self, count_max: int) -> int:
        return len(await self._consumer.poll(max_records=count_max, timeout=_WAIT_S))

    async def run_queue(self, handler: Callable[[object], Awaitable[None]]) -> None:
        """Pass the topic's records to a queue's handler, in the background."""
        queue = self.library.AsyncQueueConsumer(self.address, self.topic, group=self.topic)
        await self.enter_async_context(queue)
        await self.enter_async_context(queue.running(handler))


class _JetStream(System):
    """A stream with a subject for each key, and a pull consumer that acknowledges each batch."""

    server = staticmethod(servers.nats)

    async def create(self) -> None:
        connection = await import_module("nats").connect(self.address)
        self.push_async_callback(connection.close)
        self._stream = connection.jetstream()
        await self._stream.add_stream(name=self.topic, subjects=[f"{self.topic}.*"])

    def send(self, number: int) -> Awaitable[object]:
        return self._stream.publish(f"{self.topic}.{number % KEYS}", VALUE)

    def blocking_sender(self) -> Callable[[int], object]:
        loop = asyncio.get_running_loop()  # nats-py has no blocking client
        return lambda number: asyncio.run_coroutine_threadsafe(self.send(number), loop).result()

    async def join(self) -> None:
        api = import_module("nats.js.api")
        config = api.ConsumerConfig(ack_policy=api.AckPolicy.ALL)
        self._member = await self._stream.pull_subscribe(f"{self.topic}.*", "group", config=config)

    async def read(self, count_max: int) -> int:
        try:
            messages = await self._member.fetch(count_max, timeout=_WAIT_S)
        except TimeoutError:
            return 0
        await messages[-1].ack()
        return len(messages)


class _RedisStream(System):
    """A stream in the append-only file, and a group member that acknowledges in batches."""

    @staticmethod
    def server(*, fsync: bool) -> AbstractContextManager[str]:
        return servers.redis("always" if fsync else "everysec")

    async def create(self) -> None:
        self._client = import_module("redis.asyncio").from_url(f"redis://{self.address}")
        self.push_async_callback(self._client.aclose)

    def send(self, number: int) -> Awaitable[object]:
        return self._client.xadd(self.topic, {"k": number % KEYS, "v": VALUE})

    def blocking_sender(self) -> Callable[[int], object]:
        client = self.enter_context(import_module("redis").from_url(f"redis://{self.address}"))
        return lambda number: client.xadd(self.topic, {"k": number % KEYS, "v": VALUE})

    async def join(self) -> None:
        await self._client.xgroup_create(self.topic, "group", "0", mkstream=True)
        self._pending: list[bytes] = []

    async def read(self, count_max: int) -> int:
        if len(self._pending) >= _REDIS_ACK_RECORDS:
            await self._client.xack(self.topic, "group", *self._pending)
            self._pending = []
        streams = await self._client.xreadgroup(
            "group", "member", {self.topic: ">"}, count=count_max, block=_WAIT_S * 1000
        )
        if not streams:
            return 0
        [[_, entries]] = streams
        self._pending += [entry_id for entry_id, _ in entries]
        return len(entries)


SYSTEMS: dict[str, type[System]] = {OURS: _StreamBus, NATS: _JetStream, REDIS: _RedisStream}
