"""Brokers that are killed, stopped, silent or absent: real processes, real sockets."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import pytest

from streambus_client import Consumer, Producer, Record
from streambus_client.errors import (
    BrokerUnreachableError,
    ClientClosedError,
    ClientError,
    ConnectionLostError,
    DeliveryTimedOutError,
    NotLeaderError,
    ProtocolViolationError,
    RequestTimedOutError,
)
from tests.client.both import ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.client.conftest import BrokerProcess

PROCESS_SHELLS = ["blocking", "asyncio", "trio"]
FAST: dict[str, Any] = {"retry_backoff_ms": 10, "retry_backoff_ms_max": 100}


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_clients_survive_broker_kill(name: str, broker_process: BrokerProcess) -> None:
    """All acknowledged records are present and in order; duplicates follow their originals."""
    broker = broker_process
    topic = broker.new_topic()

    async def scenario(shell: ClientFactory) -> None:
        acknowledged: list[int] = []
        async with (
            shell.producer(broker.address, acks=1, **FAST) as producer,
            shell.consumer(broker.address, topic, start="earliest", **FAST) as consumer,
        ):
            futures = []
            for number in range(300):
                if number == 100:
                    broker.kill()
                    broker.start()
                if number % 3:
                    futures.append(await maybe_await(producer.submit(topic, b"%d" % number)))
                else:
                    await maybe_await(producer.send(topic, b"%d" % number))
                    acknowledged.append(number)
                if number == 50:
                    assert await maybe_await(consumer.poll(timeout=40.0))
            await maybe_await(producer.flush())
            assert all([await maybe_await(future.exception()) is None for future in futures])
            await maybe_await(consumer.seek(topic, 0, "earliest"))
            seen: list[int] = []
            deadline = time.monotonic() + 30
            while len(set(seen)) < 300 and time.monotonic() < deadline:
                seen += [int(one.value) for one in await maybe_await(consumer.poll(timeout=1.0))]
        assert list(dict.fromkeys(seen)) == list(range(300))

    run_on(name, scenario)


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_send_waits_for_a_broker_that_is_late(name: str, broker_process: BrokerProcess) -> None:
    broker = broker_process
    topic = broker.new_topic()
    broker.kill()
    starter = threading.Timer(0.5, broker.start)
    starter.start()

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(broker.address, acks=1, **FAST) as producer:
            assert (await maybe_await(producer.send(topic, b"x"))).offset == 0

    run_on(name, scenario)
    starter.join()


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_stopped_broker_causes_timeouts_not_hangs(name: str, broker_process: BrokerProcess) -> None:
    broker = broker_process
    topic = broker.new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(
            broker.address, acks=1, request_timeout_ms=300, delivery_timeout_ms=1000, **FAST
        ) as producer:
            await maybe_await(producer.send(topic, b"0"))
            broker.send(signal.SIGSTOP)
            began = time.monotonic()
            future = await maybe_await(producer.submit(topic, b"1"))
            many = await maybe_await(producer.submit_many(topic, [b"2", b"3"]))
            with pytest.raises(ClientError) as caught:
                await maybe_await(producer.send(topic, b"4"))
            assert caught.value.retriable
            assert isinstance(await maybe_await(future.exception()), DeliveryTimedOutError)
            assert isinstance(await maybe_await(many.exception()), DeliveryTimedOutError)
            assert time.monotonic() - began < 30
            broker.send(signal.SIGCONT)
            assert (await maybe_await(producer.send(topic, b"5"))).offset >= 1

    run_on(name, scenario)


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_lost_connection_is_raised_without_retries(
    name: str, broker_process: BrokerProcess
) -> None:
    broker = broker_process
    topic = broker.new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(broker.address, acks=1, retries_max=0, **FAST) as producer:
            await maybe_await(producer.send(topic, b"0"))
            await maybe_await((await maybe_await(producer.submit(topic, b"1"))).result())
            broker.kill()
            with pytest.raises((ConnectionLostError, RequestTimedOutError)):
                await maybe_await(producer.send(topic, b"2"))
            future = await maybe_await(producer.submit(topic, b"3"))
            assert isinstance(await maybe_await(future.exception()), ClientError)
            broker.start()
            sent = None
            while sent is None:
                with suppress(
                    NotLeaderError
                ):  # it was not written: the broker has yet to take over
                    sent = await maybe_await(producer.send(topic, b"4"))
            assert sent.offset == 2

    run_on(name, scenario)


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_hard_close_ends_every_future(name: str, broker_process: BrokerProcess) -> None:
    broker = broker_process
    topic = broker.new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(broker.address, acks=1, linger_ms=60_000) as producer:
            futures = [await maybe_await(producer.submit(topic, b"%d" % n)) for n in range(10)]
            broker.send(signal.SIGSTOP)
            await maybe_await(producer.close(timeout=0.2))
            for future in futures:
                assert isinstance(await maybe_await(future.exception()), ClientClosedError)

    run_on(name, scenario)


@pytest.fixture
def answers() -> Iterator[Callable[[bytes], str]]:
    """Serve every connection with the same bytes."""
    servers: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def serve(data: bytes) -> str:
        server = socket.create_server(("127.0.0.1", 0))
        servers.append(server)

        def loop() -> None:
            while True:
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                with closing(connection):
                    connection.recv(65536)
                    if data:
                        connection.sendall(data)
                    else:
                        connection.recv(65536)

        thread = threading.Thread(target=loop)
        thread.start()
        threads.append(thread)
        return f"127.0.0.1:{server.getsockname()[1]}"

    yield serve
    for server in servers:
        server.shutdown(socket.SHUT_RDWR)
        server.close()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_foreign_server_is_identified(name: str, answers: Callable[[bytes], str]) -> None:
    address = answers(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async def scenario(shell: ClientFactory) -> None:
        async with shell.admin(address, request_timeout_ms=5000) as admin:
            with pytest.raises(ProtocolViolationError, match="does not speak StreamBus"):
                await maybe_await(admin.list_topics())

    run_on(name, scenario)


@pytest.mark.parametrize("name", PROCESS_SHELLS)
def test_silent_and_absent_brokers_are_unreachable(
    name: str, answers: Callable[[bytes], str]
) -> None:
    silent = answers(b"")
    addresses = [silent, "127.0.0.1:1"]
    options: dict[str, Any] = {"request_timeout_ms": 300, "connect_timeout_ms": 200, **FAST}

    async def scenario(shell: ClientFactory) -> None:
        async with shell.admin(addresses, **options) as admin:
            with pytest.raises(BrokerUnreachableError) as caught:
                await maybe_await(admin.list_topics())
            assert set(caught.value.reasons) == set(addresses)
        async with shell.consumer(addresses, "t", **options) as consumer:
            with pytest.raises(BrokerUnreachableError):
                await maybe_await(consumer.poll(timeout=0.5))
        async with shell.producer(addresses, delivery_timeout_ms=500, **options) as producer:
            with pytest.raises(BrokerUnreachableError):
                await maybe_await(producer.send("t", b""))

    run_on(name, scenario)


def test_any_of_the_bootstrap_servers_is_enough(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Producer(["127.0.0.1:1", address], acks=1) as producer:
        assert producer.send(topic, b"x").offset == 0


def test_interrupted_poll_and_send_leave_usable_clients(
    address: str, new_topic: Callable[..., str]
) -> None:
    """The client still works after Ctrl-C interrupts a wait."""
    topic = new_topic()
    with Consumer(address, topic, start="earliest", fetch_wait_ms=5000) as consumer:
        consumer.positions()
        timer = threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT))
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            consumer.poll(timeout=20.0)
        timer.join()
        with Producer(address, acks=1) as producer:
            producer.send(topic, b"x")
        deadline = time.monotonic() + 20
        records: list[Record] = []
        while not records and time.monotonic() < deadline:
            records = consumer.poll(timeout=1.0)
        assert [record.value for record in records] == [b"x"]


def test_interrupted_flush_and_buffer_wait(broker_process: BrokerProcess) -> None:
    broker = broker_process
    topic = broker.new_topic()
    with Producer(
        broker.address, acks=1, batch_bytes_max=100, buffer_bytes_max=200, linger_ms=0
    ) as producer:
        producer.send(topic, b"0")
        broker.send(signal.SIGSTOP)
        for wait in (producer.flush, lambda: [producer.submit(topic, b"x" * 90) for _ in range(9)]):
            producer.submit(topic, b"y")
            timer = threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT))
            timer.start()
            with pytest.raises(KeyboardInterrupt):
                wait()
            timer.join()
        broker.send(signal.SIGCONT)
        producer.flush()
        assert producer.send(topic, b"last").offset >= 3


def test_fork_after_import_is_safe(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()
    child = os.fork()
    if child == 0:
        try:
            with Producer(address, acks=1) as producer:
                producer.submit(topic, b"child").result(timeout=40)
            os._exit(0)
        except BaseException:  # noqa: BLE001 - report any exception to the parent
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    with Consumer(address, topic, start="earliest") as consumer:
        assert [record.value for record in consumer.poll(timeout=40)] == [b"child"]


def test_background_bug_fails_only_submitted_records(
    address: str, new_topic: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = new_topic()
    with Producer(address, acks=1, buffer_bytes_max=1000, batch_bytes_max=100) as producer:
        with monkeypatch.context() as patch:
            patch.setattr(producer._core.sender, "take", lambda *_: 1 // 0)
            future = producer.submit(topic, b"x")
            assert "ZeroDivisionError" in str(future.exception(timeout=40))
        assert producer.submit(topic, b"y").result(timeout=40).offset == 0


def test_interrupted_send_is_not_mistaken_for_next(broker_process: BrokerProcess) -> None:
    """The response to an interrupted send must not be matched to a later send."""
    broker = broker_process
    topic = broker.new_topic()
    with Producer(broker.address, acks=1, **FAST) as producer:
        producer.send(topic, b"0")
        broker.send(signal.SIGSTOP)
        timer = threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT))
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            producer.send(topic, b"1")
        timer.join()
        broker.send(signal.SIGCONT)
        offsets = [producer.send(topic, b"x").offset for _ in range(3)]
        assert offsets == list(range(offsets[0], offsets[0] + 3))
        with Consumer(broker.address, topic, start=offsets[0]) as consumer:
            assert consumer.poll(timeout=40)[0].value == b"x"
