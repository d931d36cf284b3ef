"""Clients that are forked, dropped, or left open when the program ends."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import warnings
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import Admin, AsyncConsumer, AsyncProducer, Consumer, Producer, SendFuture
from streambus_client._blocking._connection import BlockingConnection
from streambus_client.errors import ClientClosedError, OtherProcessError
from tests.client.both import ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.client.conftest import BrokerProcess

CHILD_S_MAX = 60


def in_child(work: Callable[[], Any]) -> str:
    """Run ``work`` in a forked child and return its result as text."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        signal.alarm(CHILD_S_MAX)
        try:
            answer = repr(work())
        except BaseException as error:  # noqa: BLE001 - report any exception to the parent
            answer = f"{type(error).__name__}: {error}"
        os.write(writing, answer.encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        text = pipe.read().decode()
    os.waitpid(child, 0)
    return text


def values(address: str, topic: str) -> list[bytes | None]:
    with Consumer(address, topic, start="earliest") as consumer:
        end = sum(consumer.latest().values())
        seen: list[bytes | None] = []
        while len(seen) < end:
            seen += [record.value for record in consumer.poll(timeout=20)]
    return seen


@pytest.mark.parametrize("acks", [1, "all"])
def test_producer_works_on_both_sides_of_a_fork(
    acks: Any, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Producer(address, acks=acks) as producer:
        producer.send(topic, b"before")
        producer.submit(topic, b"submitted before").result(timeout=40)

        def child() -> list[int]:
            offsets = [producer.send(topic, b"child").offset for _ in range(5)]
            offsets.append(producer.submit(topic, b"child").result(timeout=40).offset)
            producer.flush()
            return offsets

        told: list[int] = []
        parent = threading.Thread(
            target=lambda: told.extend(producer.send(topic, b"parent").offset for _ in range(50))
        )
        parent.start()
        children = [in_child(child) for _ in range(2)]
        parent.join()
        assert producer.submit(topic, b"parent").result(timeout=40).offset == 64
    log = values(address, topic)
    assert log.count(b"child") == 12
    assert log.count(b"parent") == 51
    for answer in children:
        offsets = [int(text) for text in answer.strip("[]").split(", ")]
        assert all(log[offset] == b"child" for offset in offsets)
    assert all(log[offset] == b"parent" for offset in told)


def test_records_submitted_before_fork_are_sent_only_by_parent(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Producer(address, linger_ms=60_000) as producer:
        future = producer.submit(topic, b"once")

        def child() -> str:
            producer.flush()
            producer.close()
            return type(future.exception(timeout=20)).__name__

        assert in_child(child) == repr(OtherProcessError.__name__)
        assert not future.done()
        producer.flush()
        assert future.result(timeout=40).offset == 0
    assert values(address, topic) == [b"once"]


def test_multithreaded_fork_leaves_no_lock_held_in_child(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    stopping = threading.Event()
    with Producer(address, acks=1) as producer:

        def work() -> None:
            while not stopping.is_set():
                producer.submit(topic, b"parent")
                producer.send(topic, b"parent")

        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(10):
                answer = in_child(
                    lambda: (
                        producer.send(topic, b"child").offset >= 0,
                        producer.submit(topic, b"child").result(timeout=40).offset >= 0,
                    )
                )
                assert answer == "(True, True)"
        finally:
            stopping.set()
            for thread in threads:
                thread.join()
    assert values(address, topic).count(b"child") == 20


def test_consumer_and_admin_continue_in_child(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()
    with Producer(address) as producer:
        for number in range(5):
            producer.send(topic, b"%d" % number)
    with Admin(address) as admin, Consumer(address, topic, start="earliest") as consumer:
        assert [record.value for record in consumer.poll(2, timeout=40)] == [b"0", b"1"]
        admin.list_topics()

        def child() -> list[bytes | None]:
            assert topic in [listing.name for listing in admin.list_topics()]
            return [record.value for record in consumer.poll(timeout=40)]

        assert in_child(child) == "[b'2', b'3', b'4']"
        assert [record.value for record in consumer.poll(timeout=40)] == [b"2", b"3", b"4"]
        assert admin.list_topics()


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program, *arguments],
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip


def test_exit_without_close_flushes_records(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()
    program = (
        "import sys; from streambus_client import Producer; p = Producer(sys.argv[1])\n"
        "for n in range(1000): p.submit(sys.argv[2], b'%d' % n)"
    )
    done = run(program, address, topic)
    assert (done.returncode, done.stderr) == (0, "")
    assert values(address, topic) == [b"%d" % number for number in range(1000)]


def test_multiprocessing_child_sends_submitted_records(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    program = (
        "import multiprocessing, sys; from streambus_client import Producer\n"
        "p = Producer(sys.argv[1]); p.send(sys.argv[2], b'parent')\n"
        "def work(): p.submit(sys.argv[2], b'child')\n"
        "context = multiprocessing.get_context('fork')\n"
        "children = [context.Process(target=work) for _ in range(2)]\n"
        "[child.start() for child in children]; [child.join() for child in children]"
    )
    done = run(program, address, topic)
    assert (done.returncode, done.stderr) == (0, "")
    assert values(address, topic) == [b"parent", b"child", b"child"]


def test_exit_reports_lost_record_count(broker_process: BrokerProcess) -> None:
    topic = broker_process.new_topic()
    program = (
        "import os, signal, sys; from streambus_client import Producer\n"
        "from streambus_client._blocking import _finalizers; _finalizers.EXIT_S = 0.5\n"
        "p = Producer(sys.argv[1], acks=1); p.send(sys.argv[2], b'')\n"
        "os.kill(int(sys.argv[3]), signal.SIGSTOP)\n"
        "for n in range(7): p.submit(sys.argv[2], b'')"
    )
    done = run(program, broker_process.address, topic, str(broker_process.pid))
    assert "before 7 submitted record(s) were acknowledged" in done.stderr
    assert "call flush() or close()" in done.stderr


def test_dropped_producer_flushes_and_stops_its_threads(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    before = threading.active_count()

    def submit_and_drop() -> list[SendFuture]:
        futures = [Producer(address).submit(topic, b"x") for _ in range(5)]
        gc.collect()
        return futures

    with pytest.warns(ResourceWarning, match="a Producer was dropped and not closed"):
        futures = submit_and_drop()
    assert sorted(future.result(timeout=40).offset for future in futures) == list(range(5))
    deadline = time.monotonic() + 40
    while threading.active_count() > before:
        assert time.monotonic() < deadline, threading.enumerate()
        time.sleep(0.01)


@pytest.mark.parametrize("kind", [Admin, Consumer])
def test_other_dropped_clients_warn(kind: Any, address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()

    def use_and_drop() -> None:
        client = kind(address)
        client.offsets(topic) if kind is Admin else client.subscribe(topic) or client.latest()
        del client
        gc.collect()

    with pytest.warns(ResourceWarning, match=f"a {kind.__name__} was dropped and not closed"):
        use_and_drop()


def test_a_connection_in_a_garbage_cycle_closes_without_a_warning(address: str) -> None:
    """The collector finalizes the youngest generation first: the socket before its connection."""
    with Admin(address) as admin:
        options, endpoints = admin._session.options, admin._session.endpoints
    gc.collect()
    gc.disable()
    try:
        cycle: list[Any] = [BlockingConnection(options.addresses[0], options, None)]
        cycle.append(cycle)
        gc.collect(0)
        cycle[0].open(40, endpoints)
        descriptor = cycle[0].socket.fileno()
        del cycle
        with warnings.catch_warnings(record=True, action="always") as warned:
            gc.collect()
    finally:
        gc.enable()
    assert not warned
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


@pytest.mark.parametrize("client", [Producer, Consumer, Admin, AsyncProducer])
def test_pickling_client_raises_helpful_error(client: Any) -> None:
    with pytest.raises(TypeError, match="open one there"):
        pickle.dumps(client("127.0.0.1:1"))


def test_an_async_client_refuses_the_child_of_a_fork(broker_process: BrokerProcess) -> None:
    """With the parent's producer id, the child's records would be dropped as duplicates."""
    topic, producer = broker_process.new_topic(), AsyncProducer(broker_process.address)
    with asyncio.Runner() as runner:
        runner.run(producer.send(topic, b"before"))
        answer = in_child(lambda: runner.run(producer.send(topic, b"child")))
        assert answer.startswith("OtherProcessError")
        runner.run(producer.send(topic, b"after"))
        runner.run(producer.close())
    assert values(broker_process.address, topic) == [b"before", b"after"]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_dropped_async_clients_flush_leave_their_group_and_end_their_tasks(
    backend: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()

    async def use() -> None:
        await AsyncProducer(address).submit(topic, b"kept")
        member = AsyncConsumer(address, topic, group=topic, start="earliest")
        member.done(await anext(member))

    async def scenario() -> None:
        before = len(anyio.get_running_tasks())
        with anyio.fail_after(CHILD_S_MAX):
            await use()
            while len(anyio.get_running_tasks()) > before:
                await anyio.sleep(0.1)
                gc.collect()

    with pytest.warns(ResourceWarning, match="dropped and not closed"):
        anyio.run(scenario, backend=backend)
    with Consumer(address, topic, group=topic) as consumer:
        assert list(consumer.committed().values()) == [1]


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_sys_exit_within_the_block_flushes_and_ctrl_c_counts_the_losses(
    shell: str, address: str, new_topic: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    topic = new_topic()

    async def scenario(clients: ClientFactory) -> None:
        for end in (SystemExit, KeyboardInterrupt):
            with pytest.raises(end):
                async with clients.producer(address, linger_ms=60_000) as producer:
                    await maybe_await(producer.submit(topic, end.__name__.encode()))
                    raise end

    run_on(shell, scenario)
    assert values(address, topic) == [b"SystemExit"]
    assert caplog.text.count("closed before 1 submitted record(s)") == 1


def test_async_producer_writes_records_accepted_during_close(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic, accepted = new_topic(), []

    async def scenario() -> None:
        producer = AsyncProducer(address, linger_ms=60_000)
        accepted.append(await producer.submit(topic, b""))
        closing = asyncio.create_task(producer.close())
        with pytest.raises(ClientClosedError):
            while True:
                accepted.append(await producer.submit(topic, b""))
                await asyncio.sleep(0)
        await closing

    asyncio.run(scenario())
    assert len(values(address, topic)) == len(accepted)
