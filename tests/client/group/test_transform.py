"""``transform`` on a real broker, with blocking and async clients."""

import threading
from collections import Counter
from dataclasses import dataclass

import anyio
import pytest

from streambus_client import (
    AsyncProducer,
    Consumer,
    GiveUp,
    Producer,
    Retry,
    RetryAfter,
    Topic,
    current_attempt,
)
from streambus_client.errors import (
    ClientClosedError,
    InvalidArgumentError,
    TopicNotFoundError,
    TransactionStateError,
)
from tests.client.both import maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill, group_name
from tests.client.producer.test_transactions import OurError, values
from tests.support.slices import full_only
from tests.support.waiting import wait_until

shells = pytest.mark.parametrize(
    "shell", ["blocking", "asyncio", pytest.param("trio", marks=full_only)]
)


class Pipeline:
    """Transforms one topic into another. A step is a generator of a record's output values."""

    def __init__(self, address, new_topic):
        self.address, self.group = address, group_name()
        self.source, self.dead = new_topic(partitions=3), new_topic()
        self.target = new_topic(max_message_bytes=10_000)
        self.transactions = Counter()

    def write(self, inputs, partition=0):
        with Producer(self.address) as producer:
            inputs = [str(each).encode() for each in inputs]
            producer.submit_many(self.source, inputs, partition=partition)

    def member(self, kind=Consumer, **options):
        return kind(self.address, self.source, group=self.group, start="earliest", **options)

    def run(self, shell, step, until=None, *, commit="done", **options):
        """Transform until a number of records is committed, or until a failure."""
        ended = threading.Event()

        def handle(record, tx):
            self.transactions[tx] += 1
            for value in step(record):
                tx.send(self.target, value)

        async def handle_async(record, tx):
            self.transactions[tx] += 1
            for value in step(record):
                await tx.send(self.target, value)

        def stop_when_done():
            try:
                wait_until(
                    lambda: ended.is_set() or self.committed() == until, timeout_s=WAIT_S_MAX
                )
            finally:
                self.consumer.stop()

        async def scenario(clients):
            async with (
                clients.producer(self.address) as self.producer,
                self.member(clients.consumer, commit=commit) as self.consumer,
            ):
                watcher = threading.Thread(target=stop_when_done)
                watcher.start()
                try:
                    handler = handle if clients.blocking else handle_async
                    await maybe_await(self.consumer.transform(handler, self.producer, **options))
                finally:
                    self.health = self.consumer.health()
                    ended.set()
                    watcher.join()

        run_on(shell, scenario)

    def committed(self):
        with self.member() as consumer:
            return sum(max(offset, 0) for offset in consumer.committed().values())

    def read(self, topic, count):
        wait_until(lambda: len(values(self.address, topic)) >= count)
        return values(self.address, topic)

    def expect(self, numbers, topic=None):
        found = list(map(int, self.read(topic or self.target, len(numbers))))
        assert sorted(found) == list(numbers)
        return found


@pytest.fixture
def pipeline(address, new_topic):
    return Pipeline(address, new_topic)


def copy(record):
    yield record.value


@shells
@pytest.mark.parametrize("commit", ["done", "manual"])
def test_records_share_transactions(shell, commit, pipeline):
    fill(pipeline.address, pipeline.source, 1500)
    pipeline.run(shell, copy, 1500, commit=commit, max_records=200)
    pipeline.expect(range(1500))
    assert 1 < max(pipeline.transactions.values()) <= 200


@shells
@pytest.mark.parametrize("fails_after_send", [False, True])
def test_failed_attempts_leave_no_output(shell, fails_after_send, pipeline, caplog):
    for partition in range(3):
        pipeline.write(range(partition, 60, 3), partition)
    raised, reported = [], []

    def step(record):
        number = int(record.value)
        if fails_after_send:
            yield record.value
        if number in (13, 14) or (number % 10 == 0 and current_attempt() == 1):
            raised.append((number, current_attempt()))
            raise GiveUp if number == 14 else OurError
        if not fails_after_send:
            yield record.value

    def report(record, _, attempt):
        reported.append((int(record.value), attempt))

    retry = Retry(3, wait_ms=1)
    pipeline.run(shell, step, 60, retry=retry, dead_letters=pipeline.dead, on_error=report)
    output = pipeline.expect([number for number in range(60) if number not in (13, 14)])
    assert sorted(output, key=lambda n: n % 3) == sorted(output, key=lambda n: (n % 3, n))
    pipeline.expect([13, 14], pipeline.dead)
    expected = [(13, 2), (13, 3), *((number, 1) for number in (13, 14, *range(0, 60, 10)))]
    assert sorted(raised) == sorted(reported) == sorted(expected)
    health = pipeline.health
    assert (health.failures, health.dead_letters) == (10, 2)
    assert caplog.text.count("failed to handle") == 10


@shells
def test_a_failure_ends_the_run_after_the_earlier_records(shell, pipeline):
    pipeline.write(range(6))

    def step(record):
        yield record.value
        if record.offset == 3:
            raise OurError

    with pytest.raises(OurError):
        pipeline.run(shell, step)
    assert (pipeline.health.state, pipeline.committed()) == ("failed", 3)
    pipeline.run(shell, copy, 6)
    pipeline.expect(range(6))


@shells
def test_a_waiting_record_blocks_only_its_partition(shell, pipeline):
    pipeline.write(range(5000), 0)
    pipeline.write(range(20), 1)

    def step(record):
        if record.partition == 0:
            raise RetryAfter(3600)
        yield record.value

    pipeline.run(shell, step, 20)
    pipeline.expect(range(20))


@shells
def test_refused_output_is_traced_to_its_input(shell, pipeline):
    fill(pipeline.address, pipeline.source, 40)

    def step(record):
        yield bytes(20_000) if record.value == b"17" else record.value

    pipeline.run(shell, step, 40, dead_letters=pipeline.dead)
    pipeline.expect([*range(17), *range(18, 40)])
    pipeline.expect([17], pipeline.dead)


@dataclass
class Order:
    id: int


@shells
def test_an_undecodable_record_is_not_retried(shell, pipeline):
    pipeline.write(['{"id": 1}', "{", '{"id": 2}'])
    target = pipeline.target
    pipeline.source, pipeline.target = Topic(pipeline.source, value=Order), Topic(target, value=str)
    pipeline.run(shell, lambda r: [str(r.value.id)], 3, retry=Retry(), dead_letters=pipeline.dead)
    pipeline.expect([1, 2], target)
    assert pipeline.read(pipeline.dead, 1) == [b"{"]
    assert pipeline.health.failures == 1


@shells
def test_stop_commits_the_current_record_and_begins_no_other(shell, pipeline):
    pipeline.write(range(6))

    def step(record):
        if record.offset == 2:
            pipeline.consumer.stop()
        yield record.value

    pipeline.run(shell, step)
    assert pipeline.committed() == 3
    pipeline.expect(range(3))


@shells
def test_a_missing_output_topic_is_an_error(shell, pipeline):
    pipeline.write([0])
    pipeline.target = "missing"
    with pytest.raises(TopicNotFoundError):
        pipeline.run(shell, copy)


def test_a_late_thread_cannot_commit(pipeline):
    pipeline.write(range(3))
    release, late = threading.Event(), []

    def hang(record, tx):
        tx.send(pipeline.target, record.value)
        if record.offset == 1:
            late.append(tx)
            consumer.stop()
            release.wait(WAIT_S_MAX)

    with Producer(pipeline.address) as producer, pipeline.member() as consumer:
        consumer.transform(hang, producer, stop_timeout=0)
        release.set()
        with producer.transaction():  # waits for the late transaction
            assert late[0].committed is False
    pipeline.run("blocking", copy, 3)
    pipeline.expect(range(3))


@pytest.mark.parametrize("shell", ["asyncio", "trio"])
@pytest.mark.parametrize("mistake", ["hangs", "no await"])
def test_an_unfinished_async_handler_aborts(shell, mistake, pipeline):
    pipeline.write(range(3))

    async def scenario(clients):
        async def hang(record, tx):
            await tx.send(pipeline.target, record.value)
            consumer.stop()
            await anyio.sleep_forever()

        def forget(record, tx):
            tx.send(pipeline.target, record.value).close()

        async with (
            clients.producer(pipeline.address) as producer,
            pipeline.member(clients.consumer) as consumer,
        ):
            if mistake == "hangs":
                await consumer.transform(hang, producer, stop_timeout=0)
            else:
                with pytest.raises(TransactionStateError, match="not awaited"):
                    await consumer.transform(forget, producer, dead_letters=pipeline.dead)

    run_on(shell, scenario)
    pipeline.run(shell, copy, 3)
    pipeline.expect(range(3))


def test_misuse_commits_nothing(pipeline):
    pipeline.write([0])

    def commit_and_fail(*_):
        consumer.commit()
        raise OurError

    def close_and_send(_, tx):
        producer.close()
        tx.send(pipeline.target, b"0")

    with Producer(pipeline.address) as producer, pipeline.member(commit="manual") as consumer:
        with pytest.raises(InvalidArgumentError, match="use a Producer"):
            consumer.transform(print, AsyncProducer(pipeline.address))
        with pytest.raises(InvalidArgumentError, match="max_records"):
            consumer.transform(print, producer, max_records=0)
        with (
            pipeline.member(isolation="uncommitted") as other,
            pytest.raises(InvalidArgumentError, match="isolation"),
        ):
            other.transform(print, producer)
        with pytest.raises(InvalidArgumentError, match="returned bytes"):
            consumer.transform(lambda record, _: record.value, producer)
        with pytest.raises(TransactionStateError, match="`done`"):
            consumer.transform(lambda record, _: consumer.done(record), producer)
        with pytest.raises(TransactionStateError, match="nested"):
            consumer.transform(lambda *_: producer.transaction().__enter__(), producer)
        with pytest.raises(OurError):
            consumer.transform(commit_and_fail, producer)
        with pytest.raises(ClientClosedError):
            consumer.transform(close_and_send, producer, dead_letters=pipeline.dead)
    assert pipeline.committed() == 0
