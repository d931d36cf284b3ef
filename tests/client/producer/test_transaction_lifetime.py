"""Transactions that are interrupted, closed or left open, or whose topics change."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    Consumer,
    Producer,
    Transaction,
    _forks,
)
from streambus_client.errors import (
    ClientError,
    InvalidArgumentError,
    RecordTooLargeError,
    TransactionAbortedError,
    TransactionStateError,
)
from tests.client.blocking.test_interruptions import steps
from tests.client.both import ClientFactory, maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill
from tests.client.interrupting import Interruption, interrupted, signalled
from tests.client.producer.test_transactions import block, values
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

BEFORE_TIMEOUT_S = 30
"""A coordinator aborts an abandoned transaction by itself, but only after a minute."""


def test_batch_over_topic_limit_is_split(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic(max_message_bytes=2_000)
    records = [b"%100d" % number for number in range(200)]
    with Producer(address, batch_bytes_max=8_000) as producer:
        with pytest.raises(RecordTooLargeError), producer.transaction() as transaction:
            for value in (b"before", bytes(3_000), b"after"):
                transaction.send(topic, value)
        with producer.transaction() as transaction:
            for value in records:
                transaction.send(topic, value)
    wait_until(lambda: values(address, topic) == records)


def test_a_topic_is_re_created_between_and_within_transactions(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic(partitions=3)
    with Admin(address) as admin, Producer(address, batch_bytes_max=1_000) as producer:
        for _ in range(2):
            with producer.transaction() as transaction:
                for number in range(9):
                    transaction.send(topic, b"", key=b"%d" % number)
            wait_until(lambda: len(values(address, topic)) == 9)
            admin.delete_topic(topic)
            admin.create_topic(topic, partitions=1)
        with pytest.raises(TransactionAbortedError), producer.transaction() as transaction:
            transaction.send(topic, bytes(600))
            transaction.send(topic, bytes(600))
            wait_until(lambda: values(address, topic, "uncommitted"))
            admin.delete_topic(topic)
            admin.create_topic(topic, partitions=1)
            transaction.send(topic, b"the rest")


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_close_aborts_an_open_transaction(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()

    async def scenario(clients: ClientFactory) -> None:
        async with clients.producer(address, batch_bytes_max=1_000) as producer:
            with pytest.raises(ClientError):
                async with block(producer.transaction()) as transaction:
                    for _ in range(2):
                        await maybe_await(transaction.send(topic, bytes(600)))
                    await anyio.to_thread.run_sync(
                        wait_until, lambda: values(address, topic, "uncommitted")
                    )
                    await maybe_await(producer.close())
            assert transaction.committed is False

    run_on(shell, scenario)
    fill(address, topic, 1)
    wait_until(lambda: values(address, topic) == [b"0"], timeout_s=BEFORE_TIMEOUT_S)


def test_exit_within_transaction_blocks_no_consumer(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    program = f"""
from streambus_client import Consumer, Producer
producer = Producer({address!r}, batch_bytes_max=1_000)
transaction = producer.transaction().__enter__()
for _ in range(2):
    transaction.send({topic!r}, bytes(600))
next(iter(Consumer({address!r}, {topic!r}, start="earliest", isolation="uncommitted")))
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    fill(address, topic, 1)
    wait_until(lambda: values(address, topic) == [b"0"], timeout_s=BEFORE_TIMEOUT_S)


def test_input_of_cancelled_commit_is_redelivered(
    address: str, new_topic: Callable[..., str]
) -> None:
    source, sink = new_topic(), new_topic()
    fill(address, source, 2)

    async def scenario() -> None:
        async with (
            AsyncProducer(address) as producer,
            AsyncConsumer(address, source, group=source, start="earliest") as consumer,
        ):
            with anyio.CancelScope() as scope:
                async with producer.transaction(consumer) as transaction:
                    first = await anext(consumer)
                    await transaction.send(sink, first.value)
                    scope.cancel()
            assert await anext(consumer) == first

    anyio.run(scenario)


@pytest.mark.parametrize("end", ["abort", "commit"])
def test_a_send_that_outlives_its_transaction_joins_no_other(
    end: str, address: str, new_topic: Callable[..., str]
) -> None:
    """As with ``asyncio.gather``, which leaves the other sends running when one fails."""
    known, topic = new_topic(), new_topic()

    async def scenario() -> None:
        async with AsyncProducer(address) as producer:
            with pytest.raises(ClientError) as raised:
                async with producer.transaction() as transaction:
                    await transaction.send(known, b"a part")
                    late = asyncio.create_task(transaction.send(topic, b"late"))
                    await asyncio.sleep(0)  # now it waits for the topic's metadata
                    if end == "abort":
                        await transaction.send("", b"")
            assert raised.type is (
                InvalidArgumentError if end == "abort" else TransactionStateError
            )
            assert transaction.committed is False
            async with producer.transaction() as transaction:
                await asyncio.wait([late])
                for each in (known, topic):
                    await transaction.send(each, b"next")
            assert isinstance(late.exception(), TransactionStateError)

    asyncio.run(scenario())
    wait_until(lambda: values(address, known) == values(address, topic) == [b"next"])


@pytest.mark.parametrize("reason", ["full", "old"])
def test_due_batch_is_sent_before_commit(
    reason: str, address: str, new_topic: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason == "old":
        monkeypatch.setattr("streambus_client._producer.transactions.HOLD_S", 0.2)
    topic, value = new_topic(), bytes(600)
    with (
        Producer(address, batch_bytes_max=1_000) as producer,
        Consumer(address, topic, start="earliest", isolation="uncommitted") as consumer,
    ):
        for number in range(3):  # the later ones find the threads asleep
            with producer.transaction() as transaction:
                transaction.send(topic, value, key=b"%d" % number)
                if reason == "full":
                    transaction.send(topic, value)
                wait_until(lambda: any(record.key for record in consumer.poll(timeout=1)))


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_each_input_counts_once_after_an_exception_at_any_line(
    address: str, new_topic: Callable[..., str]
) -> None:
    source, sink = new_topic(), new_topic()
    fill(address, source, 5_000)
    with (
        Producer(address) as producer,
        Consumer(address, source, group=source, start="earliest", fetch_wait_ms=20) as consumer,
    ):

        def copy() -> None:
            with producer.transaction(consumer) as transaction:
                for _ in range(2):
                    (record,) = consumer.poll(1, timeout=WAIT_S_MAX)
                    transaction.send(sink, record.value)

        copy()
        for step in steps(127):
            place = interrupted(copy, step)
            copy()
            if place is None:
                break
        (copied,) = consumer.committed().values()
    assert step > 300
    wait_until(lambda: b"%d" % (copied - 1) in values(address, sink))
    assert values(address, sink) == [b"%d" % number for number in range(copied)]


@pytest.mark.parametrize("new_flag", [_forks._new_flag, _forks._ProcessIdFlag])
def test_first_signal_within_exit_frees_the_consumer(
    new_flag: Callable[[], Any],
    address: str,
    new_topic: Callable[..., str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``__exit__`` checks for a fork before its ``try``, so no handler may run in that check."""
    flag = new_flag()
    flag[0] = True
    monkeypatch.setattr("streambus_client._blocking._transactions.owns_state", flag)
    source = new_topic()
    fill(address, source, 1)

    def interrupt() -> None:
        raise Interruption

    def is_called_by_exit(frame: FrameType) -> bool:
        return frame.f_back is not None and frame.f_back.f_code is Transaction.__exit__.__code__

    with (
        Producer(address) as producer,
        Consumer(address, source, group=source, start="earliest", fetch_wait_ms=20) as consumer,
    ):

        def read() -> None:
            with producer.transaction(consumer):
                (record,) = consumer.poll(1, timeout=WAIT_S_MAX)
                assert record.offset == 0

        with pytest.raises(Interruption):
            signalled(read, 1, interrupt, is_called_by_exit)
        read()
        assert list(consumer.committed().values()) == [1]
