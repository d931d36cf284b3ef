"""A waiting client reports the wait in ``health``, and in the log after one second."""

from __future__ import annotations

import logging
import socket
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import Admin, AsyncConsumer, AsyncProducer
from streambus_client.errors import BrokerUnreachableError, ClientError, TopicExistsError
from tests.client.both import ClientFactory, maybe_await, run_on
from tests.client.producer.test_transactions import block
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.client.conftest import BrokerProcess

SHELLS = ["blocking", "asyncio", "trio"]
FAST: dict[str, Any] = {"retry_backoff_ms": 10, "retry_backoff_ms_max": 100}


@pytest.mark.parametrize("name", SHELLS)
@pytest.mark.parametrize("way", ["send", "submit", "poll", "admin"])
def test_unavailable_broker_is_logged_after_one_second(name: str, way: str, caplog: Any) -> None:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"

    async def scenario(shell: ClientFactory) -> None:
        options: dict[str, Any] = {"request_timeout_ms": 3_000, **FAST}
        with caplog.at_level(logging.WARNING, "streambus_client"), pytest.raises(ClientError):
            if way == "poll":
                async with shell.consumer(address, "t", **options) as consumer:
                    await maybe_await(consumer.poll(timeout=3))
            elif way == "admin":
                async with shell.admin(address, **options) as admin:
                    await maybe_await(admin.list_topics())
            else:
                async with shell.producer(
                    address, delivery_timeout_ms=3_000, **options
                ) as producer:
                    await maybe_await(getattr(producer, way)("t", b""))

    run_on(name, scenario)
    waits = [text for text in caplog.messages if text.startswith("waiting for a broker")]
    assert len(waits) == 1
    assert f"{address}: " in waits[0]
    assert "refused" in waits[0]


@pytest.mark.parametrize("name", SHELLS)
def test_health_shows_circuits_and_waits_and_their_end(
    name: str, broker_process: BrokerProcess
) -> None:
    broker = broker_process
    topic = broker.new_topic()

    async def until(holds: Callable[[], bool]) -> None:
        with anyio.fail_after(60):
            while not holds():
                await anyio.sleep(0.02)

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(broker.address, acks=1, **FAST) as producer,
            shell.consumer(broker.address, topic, start="earliest", **FAST) as consumer,
        ):
            await maybe_await(producer.send(topic, b"0"))
            assert await maybe_await(consumer.poll(timeout=40))
            assert producer.health().ok
            assert consumer.health().ok
            broker.kill()
            future = await maybe_await(producer.submit(topic, b"1"))
            await until(lambda: any(one.state != "closed" for one in producer.health().brokers))
            health = producer.health()
            assert health.brokers[0].address == broker.address
            assert health.brokers[0].failures >= 3
            assert health.waiting
            assert health.buffered_bytes > 0
            deadline = time.monotonic() + 60
            while not (consumer.health().brokers and consumer.health().waiting):
                assert time.monotonic() < deadline
                await maybe_await(consumer.poll(timeout=0.1))
            broker.start()
            assert (await maybe_await(future.result(timeout=60))).offset == 1
            while not await maybe_await(consumer.poll(timeout=1)):
                assert time.monotonic() < deadline + 60
            await until(lambda: producer.health().ok)
            health = consumer.health()
            assert (health.state, health.brokers, health.waiting) == ("reading", (), ())

    run_on(name, scenario)


@pytest.mark.parametrize("name", ["blocking", "asyncio"])
def test_health_of_a_producer_includes_its_transactions(
    name: str, broker_process: BrokerProcess
) -> None:
    broker = broker_process
    topic = broker.new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(broker.address, batch_bytes_max=1_000, **FAST) as producer,
            block(producer.transaction()) as transaction,
        ):
            await maybe_await(transaction.send(topic, bytes(600)))
            assert producer.health().buffered_bytes > 0
            broker.kill()
            await maybe_await(
                transaction.send(topic, bytes(600))
            )  # the first batch is full, and leaves
            with anyio.fail_after(60):
                while not producer.health().brokers:
                    await anyio.sleep(0.02)
            broker.start()

    run_on(name, scenario)


@pytest.mark.parametrize("name", SHELLS)
def test_immediate_disconnect_suggests_broker_limit(name: str) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:

        def hang_up() -> None:
            while True:
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                connection.recv(65536)
                connection.close()

        thread = threading.Thread(target=hang_up)
        thread.start()
        address = f"127.0.0.1:{server.getsockname()[1]}"

        async def scenario(shell: ClientFactory) -> None:
            async with shell.admin(address, request_timeout_ms=300, **FAST) as admin:
                with pytest.raises(BrokerUnreachableError, match="connections_per_address_max"):
                    await maybe_await(admin.list_topics())

        run_on(name, scenario)
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_a_topic_is_created_if_there_is_none(address: str) -> None:
    with Admin(address) as admin:
        assert admin.create_topic("once", partitions=2, if_not_exists=True)
        assert not admin.create_topic("once", partitions=3, if_not_exists=True)
        assert len(admin.describe_topic("once").partitions) == 2
        with pytest.raises(TopicExistsError):
            admin.create_topic("once")
        assert [health.circuit for health in admin.health()] == ["closed"]
        admin.delete_topic("once")


@pytest.mark.parametrize("name", ["asyncio", "trio"])
@pytest.mark.parametrize("in_group", [False, True])
def test_health_of_async_clients_works_outside_their_loop(name, in_group, address, new_topic):
    topic = new_topic()
    producer = AsyncProducer(address)
    consumer = AsyncConsumer(address, topic, group=topic if in_group else None, start="earliest")
    assert producer.health().ok
    assert consumer.health().partitions == ()

    async def scenario():
        async with producer, consumer:
            await producer.send(topic, b"0")
            assert await consumer.poll(timeout=60)
            with anyio.fail_after(60):
                for client in (producer, consumer):
                    while not (await anyio.to_thread.run_sync(client.health)).ok:
                        await anyio.sleep(0.02)

    anyio.run(scenario, backend=name)
    assert consumer.health().state == "stopped"
