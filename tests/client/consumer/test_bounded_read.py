"""``batches(until=...)`` yields exactly the records before its end, and leaves the others."""

import contextlib
import datetime as dt
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, Timestamp
from streambus_client.errors import InvalidArgumentError, RequestTimedOutError, TopicNotFoundError
from tests.client.both import maybe_await, run_on
from tests.client.stage import take


@pytest.fixture
def producer(address):
    with Producer(address) as producer:
        yield producer


@pytest.fixture(params=["blocking", "asyncio", "trio", "blocking group", "asyncio group"])
def consume(request, address):
    """Run ``scenario(consumer, read)``; ``read`` returns the sorted values of a bounded read."""
    shell, _, grouped = request.param.partition(" ")

    def run(topic, scenario, **options):
        async def main(clients):
            async def read(until="end", timeout=None, after_batch=lambda: None):
                values = []
                async for batch in clients.iterate(consumer.batches(timeout, until=until)):
                    values += batch.values
                    after_batch()
                return sorted(values)

            options.update(group=topic if grouped else None, start="earliest", fetch_wait_ms=20)
            async with clients.consumer(address, topic, **options) as consumer:
                await scenario(consumer, read)

        run_on(shell, main)

    return run


def values_of(consumer):
    return [value for batch in consumer.batches(until="end") for value in batch.values]


def test_transactions_and_empty_partitions(consume, address, producer, new_topic, caplog):
    topic = new_topic(4)

    def wait_for(values, isolation):
        with Consumer(address, topic, start="earliest", isolation=isolation) as consumer:
            records = iter(consumer)
            while values:
                values.discard(next(records).value)

    with producer.transaction() as tx:
        tx.send(topic, b"a", partition=0)
        tx.send(topic, b"b", partition=1)
    wait_for({b"a", b"b"}, "committed")
    with contextlib.suppress(KeyError), producer.transaction() as tx:
        tx.send(topic, b"x", partition=1)
        tx.send(topic, b"y", partition=2)
        tx._client._flush(None)
        wait_for({b"x", b"y"}, "uncommitted")
        raise KeyError

    async def scenario(consumer, read):
        assert await read() == [b"a", b"b"]
        assert "[0]: an open transaction ends the read" in caplog.text

    with producer.transaction() as tx:
        tx.send(topic, b"open", partition=0)
        tx._client._flush(None)
        wait_for({b"open"}, "uncommitted")
        consume(topic, scenario)


def test_read_includes_a_transaction_that_has_just_committed(address, producer, new_topic, caplog):
    topic = new_topic()
    with Consumer(address, topic, start="earliest", fetch_wait_ms=20) as consumer:
        for _ in range(8):
            with producer.transaction() as tx:
                tx.send(topic, b"a")
            assert values_of(consumer) == [b"a"] or "open transaction" in caplog.text


def test_live_writes_are_left_for_the_next_read(consume, producer, new_topic):
    topic = new_topic(2)
    for partition in (0, 1, 1, 1, 1):
        producer.send(topic, b"old", partition=partition)

    def write():
        for partition in (0, 1):
            producer.send(topic, b"new", partition=partition)

    async def scenario(consumer, read):
        assert await read(after_batch=write) == [b"old"] * 5
        assert await read() == [b"new"] * 10

    consume(topic, scenario, partition_bytes_max=1, prefetch_bytes_max=1)


def test_time_and_offsets_cut_a_batch(consume, address, new_topic):
    topic = new_topic()
    with Producer(address, linger_ms=1000) as producer:
        for second in range(6):
            producer.submit(topic, b"%d" % second, timestamp_ms=second * 1000)

    async def scenario(consumer, read):
        assert await read(Timestamp(0)) == []
        assert await read(dt.datetime.fromtimestamp(2, dt.UTC)) == [b"0", b"1"]
        assert await read({(topic, 0): 3}) == [b"2"]
        assert await maybe_await(consumer.positions()) == {(topic, 0): 3}
        assert (await take(consumer, 1))[0].value == b"3"
        assert await read(Timestamp(2**50)) == [b"4", b"5"]

    consume(topic, scenario)


def test_timeout_before_the_end_is_an_error(consume, new_topic):
    topic = new_topic()

    async def scenario(consumer, read):
        with pytest.raises(RequestTimedOutError, match="not read to offset 1"):
            await read({(topic, 0): 1}, timeout=0.01)

    consume(topic, scenario)


def test_abandoned_iteration_does_not_limit_the_consumer(address, producer, new_topic):
    topic = new_topic()
    producer.submit_many(topic, [b"a", b"b"]).result()
    with Consumer(address, topic, start="earliest") as consumer:
        batches = consumer.batches(until={(topic, 0): 1})
        assert next(batches).values == [b"a"]
        assert next(iter(consumer)).value == b"b"


def test_members_share_the_read_and_commit_all_of_it(address, producer, new_topic):
    topic = new_topic(2)
    for partition in (0, 1):
        producer.send(topic, b"%d" % partition, partition=partition)

    def job(_):
        with Consumer(address, topic, group=topic, start="earliest") as consumer:
            return values_of(consumer)

    with ThreadPoolExecutor() as pool:
        first, second = pool.map(job, range(2))
    assert sorted(first + second) == [b"0", b"1"]
    assert job(None) == []


def test_member_without_partitions_waits_for_the_owner(address, producer, new_topic):
    topic = new_topic()
    producer.send(topic, b"a")
    with Consumer(address, topic, group=topic, start="earliest") as late:
        with Consumer(address, topic, group=topic, start="earliest") as owner:
            next(iter(owner))
            with pytest.raises(RequestTimedOutError):
                next(late.batches(0.1, until="end"))
        assert values_of(late) == [b"a"]


def test_recreated_topic_is_an_error(address, producer, new_topic):
    topic = new_topic()
    producer.send(topic, b"old")
    with Consumer(address, topic, start="earliest") as consumer, Admin(address) as admin:
        batches = consumer.batches(until={(topic, 0): 2})
        next(batches)
        admin.delete_topic(topic)
        admin.create_topic(topic)
        with Producer(address) as other:
            other.submit_many(topic, [b"new"] * 3)
        with pytest.raises(TopicNotFoundError):
            next(batches)


def test_compacted_topic_with_its_end_in_a_gap():
    with EmbeddedBroker(retention_check_ms=100) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", config={"cleanup_policy": "compact"})
        with Producer(broker.address) as producer:
            for key in [b"a", *[b"b"] * 20]:
                producer.send("t", key * 4000, key=key)
        with Consumer(broker.address, "t", start="earliest") as consumer:
            while len(values_of(consumer)) > 10:
                consumer.seek("t", 0, 0)
                time.sleep(0.05)
            consumer.seek("t", 0, 0)
            assert [list(each.offsets) for each in consumer.batches(until={("t", 0): 5})] == [[0]]
            assert set(values_of(consumer)) == {b"b" * 4000}


def test_default_start_warns(address, new_topic, caplog):
    with Consumer(address, new_topic()) as consumer:
        assert values_of(consumer) == []
    assert 'start="earliest"' in caplog.text


@pytest.mark.parametrize(
    "until",
    ["latest", 5, dt.datetime.fromisoformat("2020-01-01"), Timestamp(-1), {("other", 0): 1}],
)
def test_invalid_until(address, new_topic, until):
    with Consumer(address, new_topic()) as each, pytest.raises(InvalidArgumentError, match="until"):
        next(each.batches(until=until))
