"""Typed topics in every call of the blocking and async clients."""

import random
from contextlib import aclosing

import anyio
import pytest

from streambus_client import (
    Admin,
    AsyncConsumer,
    Avro,
    Codec,
    Consumer,
    Json,
    Nullable,
    Producer,
    Topic,
)
from streambus_client.errors import DecodeError, EncodeError, InvalidArgumentError
from tests.client.both import maybe_await, run_on
from tests.client.typed.models import Order

pytestmark = pytest.mark.timeout(120)
shells = pytest.mark.parametrize("name", ["blocking", "asyncio", "trio"])


class Number(Codec[int]):
    def encode(self, value):
        return b"%d" % value

    def decode(self, data):
        return int(data)


def write(address, topic, values):
    with Producer(address) as producer:
        producer.submit_many(topic.name, values)


async def read(shell, consumer, how):
    """Return the records of one call."""
    if how == "poll":
        return await maybe_await(consumer.poll(7, 30))
    async with aclosing(
        shell.iterate(consumer.batches() if how == "batches" else consumer)
    ) as all_:
        first = await anext(all_)
    return list(first.records()) if how == "batches" else [first]


@shells
def test_every_call_accepts_a_topic(address, name):
    orders = Topic(f"every-call-{name}", key=str, value=Nullable(Json(Order, registry=False)))

    async def scenario(shell):
        async with shell.admin(address) as admin, shell.producer(address) as producer:
            await maybe_await(admin.create_topic(orders, partitions=1))
            await maybe_await(producer.send(orders, Order(0), key="é", headers={"h": "ü"}))
            await maybe_await(producer.submit(orders, Order(1), key="a"))
            await maybe_await(producer.submit_many(orders, [Order(2), None], ["b", "c"]))
            await maybe_await(producer.flush())
            if shell.blocking:
                with producer.transaction() as tx:
                    tx.send(orders, Order(4), key="d")
            else:
                async with producer.transaction() as tx:
                    await tx.send(orders, Order(4), key="d")
            assert await maybe_await(producer.partition_count(orders)) == 1
            async with shell.consumer(address) as consumer:
                consumer.assign([(orders, 0)])
                await maybe_await(consumer.seek(orders, 0, 0))
                await maybe_await(consumer.pause((orders, 0)))
                assert await maybe_await(consumer.poll(timeout=0)) == []
                await maybe_await(consumer.resume((orders, 0)))
                records = []
                while len(records) < 5:
                    records += await read(shell, consumer, "poll")
            assert [each.value for each in records] == [*map(Order, range(3)), None, Order(4)]
            assert [each.key for each in records] == list("éabcd")
            assert records[0].header("h") == "ü"
            await maybe_await(admin.alter_topic(orders, partitions=2))
            await maybe_await(admin.set_replication_factor(orders, 1))
            await maybe_await(admin.cluster_health([orders]))
            assert (await maybe_await(admin.describe_topic(orders))).name == orders.name
            assert len(await maybe_await(admin.offsets(orders))) == 2
            await maybe_await(admin.delete_topic(orders))

    run_on(name, scenario)


@shells
def test_str_keys_and_headers_equal_their_bytes(address, new_topic, name):
    topic = new_topic(partitions=8)

    async def scenario(shell):
        async with shell.producer(address) as producer:
            await maybe_await(producer.send(topic, b"", key="é".encode(), headers={"h": b"v"}))
            await maybe_await(producer.send(topic, b"", key="é", headers=[("h", "v")]))
            for _ in range(20):
                await maybe_await(producer.submit(topic, b"", key="é", headers={"h": "v"}))
            await maybe_await(producer.submit_many(topic, [b""], ["é"]))
            for bad in ({"key": "\ud800"}, {"headers": {"h": "\ud800"}}, {"headers": ["id"]}):
                with pytest.raises(InvalidArgumentError):
                    await maybe_await(producer.send(topic, b"", **bad))

    run_on(name, scenario)
    with Consumer(address, topic, start="earliest") as consumer:
        records = [each for batch in consumer.batches(until="end") for each in batch.records()]
    assert {(each.partition, each.key) for each in records} == {
        (records[0].partition, "é".encode())
    }
    assert [each.header("h") for each in records] == ["v"] * 22 + [None]


def test_nothing_is_sent_if_a_value_does_not_fit(address, new_topic):
    topic = Topic(new_topic(), key=str, value=Number())
    with Producer(address) as producer:
        for values, keys in (([1, "x"], "ab"), ([1, None], "ab"), ([1], [b"a"]), ([1], None)):
            with pytest.raises(EncodeError, match=topic.name):
                producer.submit_many(topic, values, keys and list(keys))
    with Admin(address) as admin:
        assert admin.offsets(topic)[0].latest == 0


@shells
@pytest.mark.parametrize("in_group", [False, True])
def test_each_record_or_its_error_comes_once_in_order(address, new_topic, name, in_group):
    topic, draw = Topic(new_topic(partitions=3), value=Number()), random.Random(1)
    expected = {0: [], 1: [], 2: []}
    with Producer(address, acks=1) as producer:
        for index in range(45):
            values = [draw.choice([b"1", b"2", b"3", b"bad"]) for _ in range(draw.randint(1, 9))]
            for value in values:
                producer.submit(topic.name, value, partition=index % 3, headers={"h": value})
            producer.flush()
            expected[index % 3] += values

    async def scenario(shell):
        seen = {0: [], 1: [], 2: []}
        group = topic.name if in_group else None
        async with shell.consumer(address, topic, group=group, start="earliest") as consumer:
            while seen != expected:
                try:
                    records = await read(shell, consumer, draw.choice(["poll", "batches", "one"]))
                    assert all(each.value == int(each.header("h")) for each in records)
                except DecodeError as error:
                    assert f"{topic.name}[{error.partition}] at offset {error.offset}" in str(error)
                    assert isinstance(error.__cause__, ValueError)
                    assert error.record.value == b"bad"
                    records = [error.record]
                for each in records:
                    assert each.offset == len(seen[each.partition])
                    seen[each.partition].append(each.header("h").encode())
                if in_group:
                    await maybe_await(consumer.commit())
                offsets = await maybe_await(
                    (consumer.committed if in_group else consumer.positions)()
                )
                assert all(at == len(seen[where.partition]) for where, at in offsets.items())

    run_on(name, scenario)


@shells
@pytest.mark.parametrize("how", ["poll", "batches", "one"])
def test_an_uncaught_error_commits_only_the_records_before_it(address, new_topic, name, how):
    topic = Topic(new_topic(), value=Number())
    write(address, topic, [b"0", b"1", None, b"3"])

    async def scenario(shell):
        for expected in ([0, 1], []):
            seen = []
            with pytest.raises(DecodeError, match=r"offset 2: it is None.*Nullable"):
                async with shell.consumer(address, topic, group=topic.name, start=0) as consumer:
                    while True:
                        seen += [each.value for each in await read(shell, consumer, how)]
            assert seen == expected

    run_on(name, scenario)


def test_a_transaction_covers_only_the_records_that_were_returned(address, new_topic):
    topic, dead = Topic(new_topic(), value=Number()), new_topic()
    write(address, topic, [b"0", b"bad", b"2"])
    with (
        Producer(address) as producer,
        Consumer(address, topic, group=topic.name, start=0) as consumer,
    ):
        with producer.transaction(consumer):
            assert [each.value for each in consumer.poll(timeout=30)] == [0]
        with pytest.raises(DecodeError), producer.transaction(consumer):
            consumer.poll(timeout=30)
        assert consumer.committed() == {(topic.name, 0): 1}
        with producer.transaction(consumer) as tx:
            with pytest.raises(DecodeError) as caught:
                consumer.poll(timeout=30)
            tx.send(dead, caught.value.record.value)
        assert consumer.committed() == {(topic.name, 0): 2}
        assert [each.value for each in consumer.poll(timeout=30)] == [2]


@pytest.mark.parametrize("in_group", [False, True])
def test_ctrl_c_while_decoding_loses_nothing(address, new_topic, in_group):
    interrupts = [KeyboardInterrupt]

    class Interrupted(Number):
        def decode(self, data):
            if data == b"1" and interrupts:
                raise interrupts.pop()
            return int(data)

    topic = Topic(new_topic(), value=Interrupted())
    write(address, topic, [b"0", b"1", b"2"])
    with Consumer(address, topic, group=topic.name if in_group else None, start=0) as consumer:
        with pytest.raises(KeyboardInterrupt):
            consumer.poll(timeout=30)
        assert [each.value for each in consumer.poll(timeout=30)] == [0, 1, 2]


def test_a_bounded_read_continues_after_an_error(address, new_topic):
    topic = Topic(new_topic(), value=Number())
    write(address, topic, [b"0", b"bad", b"2"])
    with Consumer(address, topic, start=0) as consumer:
        batches = consumer.batches(until="end")
        assert list(next(batches).values) == [0]
        with pytest.raises(DecodeError):
            next(batches)
        assert [list(each.values) for each in batches] == [[2]]


def test_each_topic_or_pattern_has_its_own_types(address):
    topics = [Topic("mixed.numbers.*", value=Number()), Topic("mixed.text", value=str), "mixed.raw"]
    expected = {"mixed.numbers.a": 1, "mixed.text": "1", "mixed.raw": b"1"}
    with Admin(address) as admin, Producer(address) as producer:
        for topic in expected:
            admin.create_topic(topic)
            producer.send(topic, b"1")
    with Consumer(address, group="mixed", start=0) as consumer:
        records = iter(consumer)
        consumer.subscribe(topics)
        assert {each.topic: each.value for each in [next(records) for _ in topics]} == expected


def test_offsets_may_have_any_integer_type(address, new_topic):
    class Int64:
        def __index__(self):
            return 1

    topic = Topic(new_topic(), value=Number())
    write(address, topic, [b"0", b"1"])
    with Consumer(address, topic, start=Int64()) as consumer:
        for _ in range(2):
            assert [each.value for each in consumer.poll(timeout=30)] == [1]
            consumer.seek(topic, 0, Int64())


def test_an_outage_during_a_schema_fetch_only_delays_the_record(broker_process):
    topic = Topic(broker_process.new_topic(), value=Nullable(Avro(Order)))
    with Producer(broker_process.address) as producer:
        producer.submit_many(topic, [None, Order(1)], partition=0)

    async def scenario():
        async with AsyncConsumer(
            broker_process.address, topic, start=0, request_timeout_ms=3000
        ) as consumer:
            assert (await anext(consumer)).value is None
            broker_process.kill()
            with anyio.move_on_after(0.05) as scope:
                await anext(consumer)
            assert scope.cancelled_caught  # the event loop kept running
            assert await consumer.poll() == []
            broker_process.start()
            assert (await anext(consumer)).value == Order(1)

    anyio.run(scenario)
