"""Transactions on a real broker, with blocking and async clients."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import Admin, AsyncProducer, Consumer, Producer, Topic
from streambus_client.errors import (
    InvalidArgumentError,
    OtherProcessError,
    RecordTooLargeError,
    TopicNotFoundError,
    TransactionStateError,
)
from streambus_protocol import FRAME_BYTES_MAX
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill, group_name
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable


class OurError(Exception):
    """An application exception."""


def block(transaction: Any) -> Any:
    """A transaction's block, whichever shell it is of."""

    class Block:
        async def __aenter__(self) -> Any:
            enter = getattr(transaction, "__aenter__", None)
            return transaction.__enter__() if enter is None else await enter()

        async def __aexit__(self, *error: Any) -> Any:
            leave = getattr(transaction, "__aexit__", None)
            return transaction.__exit__(*error) if leave is None else await leave(*error)

    return Block()


def values(address: str, topic: str, isolation: str = "committed") -> list[bytes]:
    """The values that a consumer reads up to the end of the topic."""
    with Consumer(
        address,
        topic,
        start="earliest",
        isolation=isolation,  # type: ignore[arg-type]  # one of them
    ) as consumer:
        found, ends = [], consumer.latest()
        while any(consumer.positions().get(where, -1) < end for where, end in ends.items()):
            found += [record.value or b"" for record in consumer.poll(timeout=0.1)]
        return found


@pytest.mark.parametrize("shell", SHELLS)
def test_send_many_is_ordered_and_atomic(shell, address, new_topic):
    topic, many = new_topic(), [b"%0999d" % number for number in range(50)]

    async def scenario(clients):
        limits = {"batch_bytes_max": 5000, "buffer_bytes_max": 10_000}
        async with clients.producer(address, **limits) as producer:
            with pytest.raises(OurError):
                async with block(producer.transaction()) as aborted:
                    await maybe_await(aborted.send_many(topic, many))
                    raise OurError
            async with block(producer.transaction()) as tx:
                await maybe_await(tx.send(topic, b"first"))
                await maybe_await(tx.send_many(topic, many, ["key"] * len(many)))
                await maybe_await(tx.send_many(topic, []))
                with pytest.raises(InvalidArgumentError):
                    await maybe_await(tx.send_many(topic, [b"valid", 1]))
                with pytest.raises(TransactionStateError):
                    await maybe_await(aborted.send_many(topic, [b"late"]))
                await maybe_await(tx.send_many(Topic(topic, value=str), ["last"]))

    run_on(shell, scenario)
    assert wait_until(lambda: values(address, topic)) == [b"first", *many, b"last"]


@pytest.mark.parametrize("shell", SHELLS)
def test_transaction_is_atomic(shell: str, address: str, new_topic: Callable[..., str]) -> None:
    topic, other = new_topic(partitions=3), new_topic()

    async def scenario(clients: ClientFactory) -> None:
        async with clients.producer(address) as producer:
            async with block(producer.transaction()) as one:
                for number in range(30):
                    await maybe_await(one.send(topic, b"%d" % number, key=b"%d" % number))
                await maybe_await(one.send(other, b"all"))
                assert one.committed is None
            assert one.committed
            with pytest.raises(OurError):
                async with block(producer.transaction()) as two:
                    await maybe_await(two.send(topic, b"never"))
                    raise OurError
            assert two.committed is False
            async with block(producer.transaction()) as nothing:
                pass
            assert nothing.committed
            await maybe_await(producer.send(topic, b"beside"))

    run_on(shell, scenario)
    expected = sorted([b"beside", *(b"%d" % number for number in range(30))])
    wait_until(lambda: sorted(values(address, topic)) == expected)
    assert values(address, other) == [b"all"]


@pytest.mark.parametrize("shell", SHELLS)
def test_each_input_counts_once_though_transactions_fail(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    source, target, group = new_topic(partitions=3), new_topic(partitions=2), group_name()
    fill(address, source, 200)

    async def scenario(clients: ClientFactory) -> None:
        polls, tries = 0, 0
        async with (
            clients.producer(address) as producer,
            clients.consumer(address, source, group=group, start="earliest") as consumer,
        ):
            with anyio.fail_after(WAIT_S_MAX):
                while sum((await maybe_await(consumer.committed())).values()) < 200:
                    tries += 1
                    try:
                        async with block(producer.transaction(consumer)) as transaction:
                            for _ in range(2):
                                polls += 1
                                records = await maybe_await(consumer.poll(10, timeout=0.2))
                                for record in records:
                                    await maybe_await(transaction.send(target, record.value))
                            if tries % 3 == 0:
                                raise OurError
                    except OurError:
                        assert transaction.committed is False
        assert polls > 20

    run_on(shell, scenario)
    expected = sorted(b"%d" % number for number in range(200))
    wait_until(lambda: sorted(values(address, target)) == expected)
    with Admin(address) as admin:
        assert admin.describe_group(group).lag == 0


def test_uncommitted_readers_see_everything_at_once(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Producer(address, batch_bytes_max=1000) as producer, producer.transaction() as transaction:
        transaction.send(topic, bytes(2000))  # fills a batch, which leaves at once
        wait_until(lambda: len(values(address, topic, "uncommitted")) == 1)
        assert values(address, topic) == []
    wait_until(lambda: len(values(address, topic)) == 1)


def test_misuse_is_a_clear_error_and_harms_nothing(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    problems: list[BaseException] = []
    with Producer(address) as producer, Consumer(address, topic) as alone:
        with producer.transaction() as transaction:
            transaction.send(topic, b"1")
            with pytest.raises(TransactionStateError, match="open transaction"):
                producer.transaction().__enter__()
            with pytest.raises(TransactionStateError, match="used once"):
                transaction.__enter__()

            def elsewhere() -> None:
                with pytest.raises(TransactionStateError, match="another thread") as refused:
                    transaction.send(topic, b"2")
                problems.append(refused.value)

            thread = threading.Thread(target=elsewhere)
            thread.start()
            thread.join()
            with pytest.raises(RecordTooLargeError):
                transaction.send(topic, bytes(FRAME_BYTES_MAX))
            with pytest.raises(TopicNotFoundError):
                transaction.send("missing", b"3")
            with pytest.raises(InvalidArgumentError):
                transaction.send(topic, "text")  # type: ignore[arg-type]  # on purpose
            transaction.send(topic, b"4")
        assert problems
        with pytest.raises(TransactionStateError, match="has ended"):
            transaction.send(topic, b"5")
        with pytest.raises(TransactionStateError, match="has not begun"):
            producer.transaction().send(topic, b"6")
        with pytest.raises(InvalidArgumentError, match="group"):
            producer.transaction(alone).__enter__()
        with pytest.raises(InvalidArgumentError, match="Consumer"):
            producer.transaction("g")  # type: ignore[arg-type]  # on purpose
        with pytest.raises(InvalidArgumentError, match="isolation"):
            Consumer(address, topic, isolation="none")  # type: ignore[arg-type]  # on purpose
        with producer.transaction() as transaction:
            transaction.send(topic, b"7")
    wait_until(lambda: values(address, topic) == [b"1", b"4", b"7"])


def test_a_consumer_commits_with_its_transaction_alone(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    fill(address, topic, 3)
    with (
        Producer(address) as producer,
        Producer(address) as other,
        Consumer(address, topic, group=group_name(), start="earliest") as consumer,
    ):
        with producer.transaction(consumer):
            records = consumer.poll(timeout=WAIT_S_MAX)
            with pytest.raises(TransactionStateError):
                consumer.commit()
            with pytest.raises(TransactionStateError):
                consumer.done(records[0])
            with pytest.raises(TransactionStateError, match="another transaction"):
                other.transaction(consumer).__enter__()
        assert sum(consumer.committed().values()) == 3
        with other.transaction(consumer) as transaction:
            transaction.send(topic, b"more")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="nothing can fork here")
def test_a_forked_child_leaves_the_transaction_to_its_parent(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Producer(address) as producer, producer.transaction() as transaction:
        transaction.send(topic, b"parent")
        child = os.fork()
        if child == 0:
            try:
                transaction.send(topic, b"child")
            except OtherProcessError:
                os._exit(7)
            finally:
                os._exit(1)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
    wait_until(lambda: values(address, topic) == [b"parent"])


def test_a_cancelled_transaction_is_aborted(address: str, new_topic: Callable[..., str]) -> None:
    topic = new_topic()

    async def scenario() -> None:
        async with AsyncProducer(address) as producer:
            with anyio.move_on_after(0.05):
                async with producer.transaction() as transaction:
                    await transaction.send(topic, b"never")
                    await anyio.sleep_forever()
            assert transaction.committed is False
            async with producer.transaction() as transaction:
                await transaction.send(topic, b"later")

    anyio.run(scenario)
    wait_until(lambda: values(address, topic) == [b"later"])
