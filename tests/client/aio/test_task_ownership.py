"""Async clients without `async with`: other tasks, hooks, fixtures and short timeouts."""

from __future__ import annotations

import asyncio
import gc
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import AsyncConsumer, AsyncProducer, Consumer, Producer
from streambus_client.errors import ClientClosedError
from tests.support.line import Line

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

BACKENDS = ["asyncio", "trio"]


@pytest.fixture
def distant():
    """A broker, and the address of its second listener, which is 40 ms away."""
    with Line(rtt_ms=40) as line:
        link = line.proxy("")
        far = {"listeners": "far://127.0.0.1:0", "advertised_listeners": f"far://{link}"}
        with EmbeddedBroker(auto_create_topics=True, **far) as broker:
            line.targets[link] = broker.listener_addresses["far"]
            yield broker, link


def test_a_fixture_may_open_and_close_in_different_tasks(
    address: str, new_topic: Callable[..., str]
) -> None:
    """As pytest-asyncio does: each step of the generator runs in a task of its own."""
    topic = new_topic()

    async def fixture() -> AsyncIterator[AsyncProducer]:
        async with AsyncProducer(address) as producer:
            yield producer

    loop = asyncio.new_event_loop()
    try:
        steps = fixture()
        producer = loop.run_until_complete(anext(steps))
        assert loop.run_until_complete(producer.send(topic, b"1")).offset == 0
        future = loop.run_until_complete(producer.submit(topic, b"2"))
        assert loop.run_until_complete(future.result(timeout=40)).offset == 1
        with pytest.raises(StopAsyncIteration):
            loop.run_until_complete(anext(steps))
        with pytest.raises(ClientClosedError):
            loop.run_until_complete(producer.send(topic, b"3"))
        assert not asyncio.all_tasks(loop)
    finally:
        loop.close()


@pytest.mark.parametrize("backend", BACKENDS)
def test_start_and_close_are_enough(
    backend: str, address: str, new_topic: Callable[..., str]
) -> None:
    """Several clients close in arbitrary order, as in a web framework's lifecycle hooks."""
    topic = new_topic()

    async def main() -> None:
        producers = [await AsyncProducer(address).start() for _ in range(3)]
        unstarted = AsyncProducer(address)
        for producer in (*producers, unstarted):
            await producer.send(topic, b"")
        async with anyio.create_task_group() as tasks:
            for producer in (*producers, unstarted):
                tasks.start_soon(producer.close)
        await producers[0].close()
        with pytest.raises(ClientClosedError):
            await producers[0].start()

    anyio.run(main, backend=backend)


def test_clients_may_be_created_before_there_is_an_event_loop(
    address: str, new_topic: Callable[..., str]
) -> None:
    """As modules do at their top."""
    topic = new_topic()
    producer = AsyncProducer(address)
    consumers = [
        AsyncConsumer(address, topic, start="earliest"),
        AsyncConsumer(address, topic, start="earliest", group=topic),
    ]

    async def main() -> None:
        async with producer:
            await producer.send(topic, b"")
        for consumer in consumers:
            async with consumer:
                assert len(await consumer.poll(timeout=40)) == 1

    asyncio.run(main())


def test_a_client_belongs_to_one_event_loop(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()
    producer = AsyncProducer(address)

    async def use() -> None:
        await producer.send(topic, b"")

    async def main() -> None:
        await use()
        with pytest.raises(ClientClosedError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, use())
        await producer.close()

    asyncio.run(main())


@pytest.mark.parametrize("backend", BACKENDS)
def test_background_failure_cancels_no_caller(
    backend: str, address: str, new_topic: Callable[..., str], monkeypatch: Any, caplog: Any
) -> None:
    topic = new_topic()

    async def main() -> None:
        async with AsyncProducer(address, acks=1) as producer:
            with monkeypatch.context() as patch:
                patch.setattr(producer._core.sender, "take", lambda *_: 1 // 0)
                future = await producer.submit(topic, b"x")
                assert "ZeroDivisionError" in str(await future.exception(timeout=40))
                await anyio.sleep(0.01)
            assert (await (await producer.submit(topic, b"y"))).offset == 0

    anyio.run(main, backend=backend)
    assert "background sender failed" in caplog.text


@pytest.mark.parametrize("backend", BACKENDS)
def test_timeouts_below_round_trip_time_still_make_progress(backend: str, distant) -> None:
    """A request in flight continues when its caller is cancelled, and no record is lost."""
    (broker, link), topic = distant, "t"
    with Producer(broker.address) as writer:
        for number in range(20):
            writer.send(topic, b"%d" % number)

    async def main(link: str) -> None:
        seen: list[Any] = []
        async with AsyncConsumer(link, topic, start="earliest") as consumer:
            with anyio.fail_after(60):
                while len(seen) < 20:
                    with anyio.move_on_after(0.03):
                        seen += [record.value for record in await consumer.poll(3)]
        assert seen == [b"%d" % number for number in range(20)]
        async with AsyncProducer(link, linger_ms=0) as producer:
            future = None
            with anyio.fail_after(60):
                while future is None:
                    with anyio.move_on_after(0.03):
                        future = await producer.submit(topic, b"")
                assert (await future).offset >= 20
                offset = None
                while offset is None:  # written each time that it is sent: each counts
                    with anyio.move_on_after(0.06):
                        offset = (await producer.send(topic, b"")).offset

    anyio.run(main, link, backend=backend)


def test_member_resumes_with_timeouts_below_round_trip_time(distant) -> None:
    """The member must look up the leader and validate the group's position against the log."""

    async def main(link: str) -> None:
        async with AsyncConsumer(link, "t", group="g") as consumer:
            records: list[Any] = []
            with anyio.fail_after(30):
                while not records:
                    with anyio.move_on_after(0.03):
                        records = await consumer.poll()
            assert [record.value for record in records] == [b"1"]

    broker, link = distant
    with Producer(broker.address) as producer:
        for value in (b"0", b"1"):
            producer.send("t", value)
    with Consumer(broker.address, "t", group="g", start="earliest") as first:
        assert first.poll(1, timeout=30)
        first.commit()
    broker.restart()  # a new leader epoch
    anyio.run(main, link)


def test_event_loop_shutdown_reports_lost_records(
    address: str, new_topic: Callable[..., str], caplog: Any
) -> None:
    topic = new_topic()

    async def main() -> None:
        producer = AsyncProducer(address, linger_ms=60_000)
        for _ in range(7):
            await producer.submit(topic, b"")
        await asyncio.sleep(0)

    def forget() -> None:
        with caplog.at_level(logging.ERROR, "streambus_client"):
            asyncio.run(main())
        gc.collect()

    with pytest.warns(ResourceWarning, match="an AsyncProducer was dropped and not closed"):
        forget()
    assert "before 7 submitted record(s) were acknowledged" in caplog.text


def test_cancelling_the_block_ends_everything(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()

    async def work() -> None:
        async with AsyncProducer(address, linger_ms=60_000) as producer:
            future = await producer.submit(topic, b"")
            await future

    async def main() -> None:
        task = asyncio.create_task(work())
        await asyncio.sleep(0.2)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_submit_loop_yields_to_other_tasks(address: str, new_topic: Callable[..., str]) -> None:
    """Its records are sent meanwhile, and Ctrl-C reaches it."""
    topic = new_topic()

    async def submit() -> bool:
        async with AsyncProducer(address) as producer:
            first = await producer.submit(topic, b"")
            for _ in range(500_000):
                await producer.submit(topic, b"")
                if first.done():
                    return True
        return False

    assert asyncio.run(submit())
