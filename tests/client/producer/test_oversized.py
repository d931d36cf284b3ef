"""A record that fits no request is refused at once, and the records around it are delivered."""

import asyncio
import random

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, AsyncProducer, Consumer, Producer
from streambus_client.errors import RecordTooLargeError

MIB = 1024 * 1024
HUGE = random.Random(1).randbytes(MIB) * 100


@pytest.fixture(scope="module")
def broker():
    with EmbeddedBroker(default_max_message_bytes=15 * MIB) as broker:
        yield broker


@pytest.fixture
def address(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t")
        admin.create_topic("other", partitions=4)
    yield broker.address
    broker.clear()


def first_values(address, count):
    with Consumer(address, "t", start="earliest") as consumer:
        return [record.value for _, record in zip(range(count), consumer, strict=False)]


@pytest.mark.parametrize("compression", ["none", "lz4"])
@pytest.mark.parametrize("before", ["pending", "flushed", "other topic"])
@pytest.mark.parametrize("record", [{"value": HUGE}, {"value": b"", "headers": {"h": HUGE}}])
def test_send_after_a_submit(address, compression, before, record):
    with Producer(address, compression=compression, linger_ms=200) as producer:
        producer.send("t", b"first")
        future = producer.submit("other" if before == "other topic" else "t", b"second")
        if before == "flushed":
            producer.flush()
        with pytest.raises(RecordTooLargeError):
            producer.send("t", **record)
        future.result()
        last = producer.send("t", b"last")
    assert first_values(address, last.offset + 1)[-1] == b"last"
    assert last.offset == (1 if before == "other topic" else 2)


def test_submit_columns_and_transactions(address):
    with Producer(address) as producer:
        producer.submit("t", b"a")
        with pytest.raises(RecordTooLargeError):
            producer.submit("t", HUGE)
        with pytest.raises(RecordTooLargeError):
            producer.submit_many("t", [b"x", HUGE])
        producer.flush()
        with producer.transaction() as transaction:
            transaction.send("t", b"b")
            with pytest.raises(RecordTooLargeError):
                transaction.send("t", HUGE)
    assert first_values(address, 2) == [b"a", b"b"]


def test_async_producer(address):
    async def produce():
        async with AsyncProducer(address) as producer:
            await producer.submit("t", b"a")
            for call, value in (
                (producer.send, HUGE),
                (producer.submit, HUGE),
                (producer.submit_many, [b"x", HUGE]),
            ):
                with pytest.raises(RecordTooLargeError):
                    await call("t", value)
            await producer.send("t", b"b")

    asyncio.run(produce())
    assert first_values(address, 2) == [b"a", b"b"]


def test_a_large_record_does_not_overfill_a_shared_request(address):
    with Producer(address, linger_ms=60_000, batch_bytes_max=4 * MIB) as producer:
        futures = [producer.submit("other", HUGE[: 3 * MIB], partition=n) for n in range(3)]
        futures.append(producer.submit("other", HUGE[: 14 * MIB], partition=3))
    assert [future.result().offset for future in futures] == [0] * 4


def test_a_brokers_smaller_request_limit_is_respected():
    small, large = HUGE[:10_000], HUGE[: 8 * MIB]
    with EmbeddedBroker(request_bytes_max=64 * 1024, auto_create_topics=False) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions=3)
        with Producer(broker.address, linger_ms=60_000) as producer:
            with pytest.raises(RecordTooLargeError, match="request_bytes_max"):
                producer.send("t", large)
            futures = [producer.submit("t", small, partition=n % 3) for n in range(60)]
            refused = producer.submit("t", large, partition=1)
            with pytest.raises(RecordTooLargeError):
                refused.result()
        assert [future.result().offset for future in futures] == [n // 3 for n in range(60)]
