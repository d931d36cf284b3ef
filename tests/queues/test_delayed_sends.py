"""Producers set delays, and the leader refuses those that its topic cannot honour."""

import asyncio
import re
from itertools import islice

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncProducer, Consumer, Producer, Topic
from streambus_client.errors import (
    BrokerError,
    InvalidArgumentError,
    InvalidDelayError,
    TopicNotFoundError,
)
from streambus_protocol import DELIVER_AT_HEADER, AlterSettingsRequest, ErrorCode
from streambus_protocol.kafka import KafkaErrorCode, encode_record_batch
from tests.queues.raw import DAY_MS, REJECT, offsets, simulate, simulated
from tests.support.command_line import streambus
from tests.support.kafka_client import KafkaClient


def producer_of(world, skew_ms=0, **options):
    return AsyncProducer(world.cluster.address, now_ms=lambda: world.now_ms + skew_ms, **options)


@simulated(brokers=1)
async def test_delay_of_every_kind_of_send(world):
    member, began_ms = await world.create(), world.now_ms
    async with producer_of(world) as producer:
        await producer.send("jobs", b"a", delay_ms=8000, headers={DELIVER_AT_HEADER: "forwarded"})
        await (await producer.submit(Topic("jobs", value=str), "b", delay_ms=6000))
        async with producer.transaction() as transaction:
            await transaction.send("jobs", b"c", delay_ms=3999.5)
        await producer.send("jobs", b"d", delay_ms=0)
    for value, delay_ms in ((b"d", 0), (b"c", 4000), (b"b", 6000), (b"a", 8000)):
        assert [job.value for job in await member.fetch(wait_ms=10_000)] == [value]
        assert delay_ms < world.now_ms - began_ms < delay_ms + 1000


@simulated()
async def test_topic_without_delays_is_refused_until_it_allows_them(world):
    async with producer_of(world) as producer:
        for send in (producer.send, producer.submit):
            with pytest.raises(InvalidDelayError, match="topic alter dead -c delay_ms_max=5"):
                await send("dead", b"x", delay_ms=5)
        await world.admin.alter_topic("dead", config={"delay_ms_max": 5})
        assert (await producer.send("dead", b"x", delay_ms=5)).offset == 0
        with pytest.raises(InvalidDelayError):
            await producer.send("dead", b"x", delay_ms=6)
        with pytest.raises(TopicNotFoundError):
            await producer.send("missing", b"x", delay_ms=5)
        for bad in (-1, float("nan"), float("inf"), "5", True):
            with pytest.raises(InvalidArgumentError, match="delay_ms"):
                await producer.send("jobs", b"x", delay_ms=bad)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_bad_delays_fail_only_their_own_records(compression):
    bad = {0: b"soon", 7: b"9" * 15, 8: None, 30: b"-5", 49: b"1" * 16}

    async def scenario(world):
        async with producer_of(world, linger_ms=100, compression=compression) as producer:
            headers = [{DELIVER_AT_HEADER: bad.get(n, b"1")} for n in range(50)]
            futures = [await producer.submit("jobs", b"x" * 99, headers=each) for each in headers]
            for number in bad:
                with pytest.raises(InvalidDelayError):
                    await futures[number]
            good = [await each for number, each in enumerate(futures) if number not in bad]
        assert offsets(good) == list(range(45))

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_only_small_clock_skew_is_tolerated(world):
    async with producer_of(world, 3000) as close, producer_of(world, 60_000) as far:
        await close.send("jobs", b"x", delay_ms=2 * DAY_MS)
        with pytest.raises(InvalidDelayError, match="ahead of the broker's clock"):
            await far.send("jobs", b"x", delay_ms=2 * DAY_MS)


@simulated(brokers=1)
async def test_delays_stay_below_retention(world):
    admin = world.admin
    with pytest.raises(BrokerError, match="must be below retention_ms"):
        await admin.create_topic("late", config={"delay_ms_max": 7 * DAY_MS})
    await admin.create_topic("late", config={"delay_ms_max": 7 * DAY_MS, "retention_ms": -1})
    for retention_ms in (None, DAY_MS):
        with pytest.raises(BrokerError, match="must be below retention_ms"):
            await admin.alter_topic("late", config={"retention_ms": retention_ms})
    async with producer_of(world) as producer:
        old_ms = world.now_ms - 6 * DAY_MS
        with pytest.raises(InvalidDelayError, match="retention keeps"):
            await producer.send("jobs", b"x", delay_ms=DAY_MS, timestamp_ms=old_ms)
        await admin.alter_cluster({"default_retention_ms": DAY_MS})
        await admin.alter_topic("jobs", config={"max_message_bytes": 5000})
        await producer.send("jobs", b"x", delay_ms=DAY_MS // 2)
        with pytest.raises(InvalidDelayError, match="retention keeps"):
            await producer.send("jobs", b"x", delay_ms=DAY_MS + 1000)


@simulated(brokers=1)
async def test_default_limit_is_the_same_on_all_brokers(world):
    for name, code in (("1", ErrorCode.INVALID_CONFIG), ("", 0)):
        request = AlterSettingsRequest("broker", name, {"default_delay_ms_max": "9"}, False)
        assert (await world.ask(1, request)).error == code
    async with producer_of(world) as producer:
        assert (await producer.send("dead", b"x", delay_ms=9)).offset == 0


@simulated(brokers=1)
async def test_dead_letters_and_replays_with_bad_delays_are_accepted(world):
    await world.admin.alter_topic("jobs", config={"delay_ms_max": 0})
    await world.admin.alter_topic("dead", config={"delay_ms_max": 1000})
    texts = [b"soon", b"9" * 15, b"1"]
    async with producer_of(world) as producer:
        for text in texts:
            await producer.send("jobs", b"x", headers={DELIVER_AT_HEADER: text})
    member = await world.create(dead_letter_topic="dead")
    await member.drain(REJECT)
    await asyncio.sleep(1)
    letters = await world.letters()
    assert [dict(each.headers)["streambus.original.deliver_at"] for each in letters] == texts
    await world.admin.alter_topic("jobs", config={"delay_ms_max": 1000})
    await world.admin.replay_dead_letters(world.group, "dead")
    assert len(await member.drain()) == 3


@simulated(brokers=1)
async def test_shared_writes_check_delays(world):
    async def send(number):
        async with producer_of(world) as producer:
            for _ in range(5):
                await producer.send("jobs", b"x")
                if number % 4 == 0:
                    with pytest.raises(InvalidDelayError):
                        await producer.send("jobs", b"x", headers={DELIVER_AT_HEADER: "soon"})

    await asyncio.gather(*map(send, range(40)))
    assert (await world.admin.offsets("jobs"))[0].latest == 200


def test_blocking_producer_and_command_line():
    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        admin.create_topic("jobs", config={"delay_ms_max": 60_000})
        with Producer(broker.address, now_ms=lambda: 1000) as producer:
            producer.send("jobs", b"x", delay_ms=1)
            producer.submit("jobs", b"x", delay_ms=2).result()
            with producer.transaction() as transaction:
                with pytest.raises(InvalidDelayError):
                    transaction.send("jobs", b"x", delay_ms=60_001)
                transaction.send("jobs", b"x", delay_ms=3)
        refused = streambus("produce", "jobs", "--delay", "2m", address=broker.address, data=b"a\n")
        assert refused.returncode
        assert b"delay_ms_max is 60000" in refused.stderr
        sent = streambus("produce", "jobs", "--delay", "1m", address=broker.address, data=b"b\n")
        assert sent.returncode == 0
        with Consumer(broker.address, "jobs", start="earliest") as consumer:
            *records, last = islice(consumer, 4)
    assert [each.header(DELIVER_AT_HEADER) for each in records] == ["1002", "1003", "1004"]
    assert 30_000 < int(last.header(DELIVER_AT_HEADER)) - last.timestamp_ms <= 60_001


def test_kafka_producer_learns_which_record_is_invalid():
    headers = [[DELIVER_AT_HEADER, b"1"], [DELIVER_AT_HEADER, b"soon"], None]
    batch = encode_record_batch([b"x"] * 3, base_timestamp_ms=1, flat_headers=headers)
    with (
        EmbeddedBroker(kafka=True) as broker,
        Admin(broker.address) as admin,
        KafkaClient(broker.kafka_address) as client,
    ):
        admin.create_topic("jobs", config={"delay_ms_max": 1000})
        result = client.produce("jobs", batch)
    assert result.error_code == KafkaErrorCode.INVALID_RECORD
    assert [each.batch_index for each in result.record_errors] == [1]


@simulated(brokers=1)
async def test_advice_for_a_delay_beyond_retention_works(world):
    async with producer_of(world) as producer:
        with pytest.raises(InvalidDelayError) as raised:
            await producer.send("jobs", b"x", delay_ms=7 * DAY_MS)
        advice = dict(re.findall(r"-c (\w+)=(\d+)", str(raised.value)))
        await world.admin.alter_topic("jobs", config=advice)
        assert (await producer.send("jobs", b"x", delay_ms=7 * DAY_MS)).offset == 0
