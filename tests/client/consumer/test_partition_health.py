"""A consumer that receives nothing says why, in its health and in its log."""

import contextlib
import logging
import subprocess
import sys
import time

import anyio
import pytest

from streambus_client import Admin, Consumer, Producer
from streambus_client._consumer import end_checks
from streambus_client._consumer.start_point import Origin
from streambus_client.errors import (
    ConnectionLostError,
    OffsetOutOfRangeError,
    TopicNotFoundError,
    error_for,
)
from streambus_protocol import ErrorCode
from tests.client.both import maybe_await, run_on
from tests.client.consumer.test_fetcher import answer, learn, make, only
from tests.support.command_line import streambus


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr(end_checks, "INTERVAL_S", 0.02)
    monkeypatch.setattr(end_checks, "BUSY_INTERVAL_S", 0.1)


@pytest.fixture
def producer(address):
    with Producer(address) as producer:
        yield producer


@pytest.fixture(params=["blocking", "asyncio", "blocking group", "asyncio group"])
def consume(request, address):
    """Run ``scenario(consumer)`` on each kind of consumer."""
    shell, _, grouped = request.param.partition(" ")

    def run(topic, scenario, **options):
        async def main(clients):
            settings = {"group": topic if grouped else None, "fetch_wait_ms": 20} | options
            async with clients.consumer(address, topic, **settings) as consumer:
                await scenario(consumer)

        run_on(shell, main)

    return run


async def poll_until(consumer, *expected, tolerated=()):
    """Poll until the partitions have these positions, ends and obstacles; return their health."""
    deadline = time.monotonic() + 30
    while True:
        with contextlib.suppress(*tolerated):
            await maybe_await(consumer.poll(timeout=0.03))
        found = consumer.health().positions
        if tuple((each.position, each.end, each.obstacle) for each in found) == expected:
            return found
        assert time.monotonic() < deadline, consumer.health().explain()


def fill(producer, topic, count, partition=0):
    for _ in range(count):
        producer.send(topic, b"x", partition=partition)


def is_reading(consumer):
    health = consumer.health()
    return (health.ok, health.state, health.reason) == (True, "reading", "")


def test_default_start_skips_older_records(consume, producer, new_topic, caplog):
    topic = new_topic(2)
    fill(producer, topic, 3)
    caplog.set_level(logging.INFO, "streambus_client")

    async def scenario(consumer):
        skipped, _ = await poll_until(consumer, (3, 3, "started at end"), (0, 0, "empty"))
        assert (skipped.start_offset, skipped.origin) == (3, "start")
        assert 'start="earliest"' in consumer.health().explain()
        assert is_reading(consumer)
        fill(producer, topic, 1)
        await poll_until(consumer, (4, 4, "at end"), (0, 0, "empty"))

    consume(topic, scenario)
    assert caplog.messages.count(f"assigned: {topic}[0], {topic}[1]") == 1
    assert caplog.messages.count(f'{topic}[0] starts at offset 3, from start="latest"') == 1
    assert {each.levelname for each in caplog.records} == {"INFO"}


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_committed_offset_overrides_start(shell, address, producer, new_topic, caplog):
    topic = new_topic()
    fill(producer, topic, 3)
    options = {"group": topic, "start": "earliest", "fetch_wait_ms": 20}
    with Consumer(address, topic, **options) as first:
        list(first.batches(until="end"))
    caplog.set_level(logging.INFO, "streambus_client")

    async def main(clients):
        async with clients.consumer(address, topic, **options) as consumer:
            [found] = await poll_until(consumer, (3, 3, "started at end"))
            assert (found.origin, "streambus group reset" in found.reason) == ("group", True)
            await maybe_await(consumer.seek(topic, 0, 1))
            [found] = await poll_until(consumer, (3, 3, "at end"))
            assert (found.start_offset, found.origin) == (1, "seek")

    run_on(shell, main)
    assert [each for each in caplog.messages if "starts at" in each] == [
        f"{topic}[0] starts at offset 3, the group's committed offset",
        f"{topic}[0] starts at offset 1, from a seek to 1",
    ]


@pytest.mark.parametrize("partitions", [1, 2])
def test_open_transaction(consume, producer, new_topic, partitions):
    topic = new_topic(partitions)
    others = [(0, 0, "empty")] * (partitions - 1)
    fill(producer, topic, 1)

    async def scenario(consumer):
        await poll_until(consumer, (1, 1, "at end"), *others)
        for _ in range(5):  # the transaction begins after the idle partition was checked
            await maybe_await(consumer.poll(timeout=0.03))
        with producer.transaction() as tx:
            tx.send(topic, b"open", partition=0)
            tx._client._flush(None)
            await poll_until(consumer, (1, 2, "open transaction"), *others)
            assert is_reading(consumer)
        await poll_until(consumer, (3, 3, "at end"), *others)

    consume(topic, scenario, start="earliest")


def test_open_transaction_beside_a_busy_partition(address, producer, new_topic):
    topic = new_topic(2)
    with (
        Producer(address) as other,
        other.transaction() as tx,
        Consumer(address, topic, start="earliest") as consumer,
    ):
        tx.send(topic, b"open", partition=0)
        tx._client._flush(None)
        deadline = time.monotonic() + 30
        while "open transaction" not in consumer.health().explain():
            assert time.monotonic() < deadline
            fill(producer, topic, 1, partition=1)
            consumer.poll()
        assert consumer.health().positions[0][2:5] == (0, 1, "open transaction")


def test_aborted_records_are_named(address, producer, new_topic):
    topic = new_topic()
    with contextlib.suppress(KeyError), producer.transaction() as tx:
        tx.send(topic, b"aborted")
        tx._client._flush(None)
        raise KeyError
    with Consumer(address, topic, start="earliest", fetch_wait_ms=20) as consumer:
        [found] = anyio.run(poll_until, consumer, (2, 2, "at end"))
    assert "offsets 0 to 1 hold only aborted" in found.reason


def test_paused_partition_shows_its_growing_end(consume, producer, new_topic):
    topic = new_topic()

    async def scenario(consumer):
        await poll_until(consumer, (0, 0, "empty"))
        await maybe_await(consumer.pause())
        for count in (1, 2):
            fill(producer, topic, 1)
            await poll_until(consumer, (0, count, "paused"))
        assert is_reading(consumer)
        await maybe_await(consumer.resume())
        await poll_until(consumer, (2, 2, "at end"))

    consume(topic, scenario)


def test_offset_out_of_range(consume, address, producer, new_topic):
    topic = new_topic()
    fill(producer, topic, 2)

    async def scenario(consumer):
        await poll_until(consumer, (2, 2, "started at end"))
        await maybe_await(consumer.seek(topic, 0, 9))
        await poll_until(consumer, (9, 2, "out of range"), tolerated=[OffsetOutOfRangeError])
        await maybe_await(consumer.seek(topic, 0, 0))
        await poll_until(consumer, (2, 2, "at end"), tolerated=[OffsetOutOfRangeError])

    consume(topic, scenario)


def test_reset_after_out_of_range_is_the_origin(address, producer, new_topic):
    topic = new_topic()
    fill(producer, topic, 2)
    with Consumer(address, topic, start=9, out_of_range="earliest", fetch_wait_ms=20) as consumer:
        [found] = anyio.run(poll_until, consumer, (2, 2, "at end"))
    assert (found.start_offset, found.origin) == (0, "out_of_range")


def test_deleted_topic_is_missing(address, new_topic):
    topic = new_topic()

    async def scenario():
        await poll_until(consumer, (0, 0, "empty"))
        admin.delete_topic(topic)
        await poll_until(consumer, (0, 0, "missing"), tolerated=[TopicNotFoundError])

    with Consumer(address, topic, fetch_wait_ms=20) as consumer, Admin(address) as admin:
        assert "no partition is assigned yet" in consumer.health().explain()
        anyio.run(scenario)


def test_remedy_for_a_new_group_at_the_end_works(address, producer, new_topic):
    topic = new_topic()
    fill(producer, topic, 2)
    with Consumer(address, topic, group=topic, fetch_wait_ms=20) as consumer:
        [found] = anyio.run(poll_until, consumer, (2, 2, "started at end"))
    assert found.origin == "start"
    _, *command = found.reason.split("`")[1].replace("GROUP", topic).split()
    done = streambus(*command, "--yes", address=address)
    assert done.returncode == 0, done.stderr
    with Consumer(address, topic, group=topic) as consumer:
        assert sum(each.record_count for each in consumer.batches(30, until="end")) == 2


def test_member_names_a_misspelled_topic_from_its_first_heartbeat(address):
    deadline = time.monotonic() + 30
    with Consumer(address, "misspelled", group="misspelled", wait_for_topics=True) as consumer:
        while (health := consumer.health()).state != "waiting":
            assert time.monotonic() < deadline
            consumer.poll(timeout=0.03)
    assert health.reason == "no topic matches misspelled"


def test_partition_without_a_leader():
    fetcher = make(2)
    learn(fetcher._session, [1, -1], epoch=2)
    fetcher.metadata_failed(["t"], error_for(ErrorCode.LEADER_NOT_AVAILABLE, "t[1]"), 0.0)
    assert [each.obstacle for each in fetcher.health(0.0)] == ["starting", "no leader"]


def test_quota_and_lost_connection():
    fetcher = make(1)
    fetcher.start_at(fetcher.readers["t", 0], 0, Origin.START)
    fetcher.on_response(only(fetcher), answer((0, b""))._replace(throttle_ms=2000), 0.0)
    assert [fetcher.health(now)[0].obstacle for now in (1.0, 3.0)] == ["throttled", None]
    fetcher.on_failure(only(fetcher, 3.0), ConnectionLostError("a", "reset"), 3.0)
    assert fetcher.health(3.0)[0].obstacle == "unreachable"


def test_position_during_iteration(address, producer, new_topic):
    topic = new_topic()
    producer.submit_many(topic, [b"a", b"b", b"c"])
    producer.flush()
    seen = []
    with Consumer(address, topic, start="earliest") as consumer:
        for record in consumer:
            seen.append(consumer.health().positions[0][2:5])
            if record.offset == 2:
                break
    assert seen == [(1, 3, None), (2, 3, None), (3, 3, "at end")]
    assert consumer.health().positions == ()


def test_program_without_logging_stays_silent(address, new_topic):
    program = f"""
from streambus_client import Consumer
with Consumer({address!r}, {new_topic()!r}, group="silent") as consumer:
    while not consumer.positions():
        consumer.poll(timeout=0.05)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stdout + done.stderr == b""


@pytest.mark.parametrize("group", [(), ("--group", "explained")])
def test_command_explains_on_stderr(address, producer, new_topic, group):
    topic = new_topic()
    fill(producer, topic, 2)
    done = streambus("consume", topic, "--exit", "--explain", *group, address=address)
    assert (done.returncode, done.stdout) == (0, b"x\nx\n")
    assert f'{topic}[0] starts at offset 0, from start="earliest"' in done.stderr.decode()
    assert f"{topic}[0]: position 2, end 2; at end" in done.stderr.decode()
    assert streambus("consume", topic, "--exit", address=address).stderr == b""


def test_command_with_exit_explains_a_group_that_has_read_everything(address, producer, new_topic):
    topic = new_topic()
    fill(producer, topic, 2)
    with Consumer(address, topic, group=topic, fetch_wait_ms=20) as consumer:
        anyio.run(poll_until, consumer, (2, 2, "started at end"))
    done = streambus("consume", topic, "--exit", "--explain", "--group", topic, address=address)
    assert (done.returncode, done.stdout) == (0, b"")
    assert "position 2, end 2; started at end" in done.stderr.decode().splitlines()[-1]


def test_command_with_exit_tells_an_open_transaction_from_an_empty_partition(
    address, producer, new_topic
):
    topic = new_topic(2)
    with producer.transaction() as tx:
        tx.send(topic, b"open", partition=0)
        tx._client._flush(None)
        done = streambus("consume", topic, "--exit", "--explain", address=address)
    assert (done.returncode, done.stdout) == (0, b"")
    assert f"{topic}[0]: position 0, end 1; open transaction" in done.stderr.decode()
    assert f"{topic}[1]: position 0, end 0; empty" in done.stderr.decode()


def test_command_explains_a_misspelled_topic_only_by_its_error(address):
    done = streambus("consume", "misspelled", "--explain", address=address)
    [line] = done.stderr.decode().splitlines()
    assert done.returncode == 5
    assert "no such topic" in line
