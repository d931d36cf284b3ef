"""Workers inside a service: their lifetime, their failures, batches, and what ``health`` says."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from random import Random

import anyio
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import (
    Admin,
    AsyncAdmin,
    AsyncConsumer,
    AsyncProducer,
    Avro,
    Consumer,
    GiveUp,
    Producer,
    Retry,
    RetryAfter,
    Topic,
    current_attempt,
)
from streambus_client._consumer.membership import Membership
from streambus_client.errors import DecodeError, InvalidArgumentError, TopicNotFoundError
from streambus_protocol import GroupClaim, GroupHeartbeatResponse
from tests.client.both import maybe_await, run_on
from tests.client.group.test_member_lifetime import Group
from tests.client.stage import WAIT_S_MAX, both, take, until
from tests.cluster.calm import ScriptedCluster

every_shell = pytest.mark.parametrize("shell", ["blocking", "asyncio", "trio"])


@pytest.fixture
def group(address, new_topic):
    return Group(address, new_topic())


@asynccontextmanager
async def running(consumer, handler, **options):
    async with AsyncExitStack() as stack:
        enter = stack.enter_context if isinstance(consumer, Consumer) else stack.enter_async_context
        await maybe_await(enter(consumer.running(handler, **options)))
        yield


def read(address, topic, count):
    async def poll():
        with anyio.fail_after(WAIT_S_MAX), Consumer(address, topic, start="earliest") as consumer:
            return await take(consumer, count)

    return anyio.run(poll)


@every_shell
def test_failures_are_filtered_reported_and_counted(shell, group, new_topic, caplog):
    dead, attempts, reported = new_topic(), {}, []
    errors = {1: OSError("down"), 2: KeyError("id"), 3: GiveUp("no"), 4: RetryAfter(0)}

    def handle(record):
        attempts.setdefault(record.offset, []).append(current_attempt())
        if record.offset in errors and (record.offset, current_attempt()) != (4, 2):
            raise errors[record.offset]

    def report(record, error, attempt):
        reported.append((record.offset, attempt))
        raise RuntimeError(f"the report of {error} failed")

    async def scenario(consumer):
        options = {"retry": Retry(3, 1, on=OSError), "dead_letters": dead, "on_error": report}
        async with running(consumer, handle, order="partition", **options):
            await until(lambda: 9 in attempts and consumer.health().ok)
        health = consumer.health()
        assert (health.state, health.failures, health.dead_letters) == ("stopped", 6, 3)
        assert "at offset 4, attempt 1" in health.last_error

    group.play(shell, scenario)
    assert attempts == {**{offset: [1] for offset in range(10)}, 1: [1, 2, 3], 4: [1, 2]}
    assert reported == [(1, 1), (1, 2), (1, 3), (2, 1), (3, 1), (4, 1)]
    assert [each.value for each in read(group.address, dead, 3)] == [b"1", b"2", b"3"]
    logged = [each.exc_info[1] for each in caplog.records if "a dead letter" in each.message]
    assert logged == [errors[1], errors[2], errors[3]]
    assert "on_error raised" in caplog.text
    assert group.committed() == 10


@every_shell
def test_failure_shows_in_health_and_is_raised_on_exit(shell, group, caplog):
    async def serve(consumer):
        async with running(consumer, lambda record: 1 / (3 - record.offset)):
            await until(lambda: consumer.health().state == "failed")

    async def scenario(consumer):
        with pytest.raises(ZeroDivisionError):
            await serve(consumer)
        assert not consumer.health().ok
        assert "ZeroDivisionError" in consumer.health().reason
        assert (await take(consumer, 1))[0].offset == 3
        await until(lambda: consumer.health().ok)

    group.play(shell, scenario)
    assert "Traceback" in caplog.text


@every_shell
def test_error_of_the_block_passes_unchanged(shell, group):
    async def scenario(consumer):
        with pytest.raises(KeyError):
            async with running(consumer, id):
                raise KeyError
        assert consumer.health().state == "stopped"

    group.play(shell, scenario)


@every_shell
def test_handler_may_close_a_running_consumer(shell, group):
    async def scenario(consumer):
        async with running(consumer, lambda _: consumer.close()):
            await until(lambda: consumer.health().reason == "the consumer is closed")

    group.play(shell, scenario)
    assert group.committed() == 1


@every_shell
def test_stop_timeout_leaves_a_late_record_uncommitted(shell, group, caplog):
    release, threads = threading.Event(), []

    def handle(record):
        if record.offset < 3:
            return None
        threads.append(threading.current_thread())
        return release.wait(WAIT_S_MAX) if shell == "blocking" else anyio.sleep_forever()

    async def scenario(consumer):
        async with running(consumer, handle, stop_timeout=0.01):
            await until(lambda: threads)
        release.set()
        await until(lambda: shell != "blocking" or not threads[0].is_alive())

    group.play(shell, scenario)
    assert group.committed() == 3
    assert "offset 3 did not finish" in caplog.text


@both
def test_no_record_begins_after_stop(shell, group):
    group.play(shell, lambda consumer: maybe_await(consumer.run(lambda _: consumer.stop())))
    assert group.committed() == 1


@both
def test_dead_letter_topic_is_checked_at_the_start(shell, caplog):
    async def scenario(consumer):
        with pytest.raises(TopicNotFoundError, match="dead_letters"):
            async with running(consumer, pytest.fail, dead_letters="missing"):
                pass
        await maybe_await(consumer.run(lambda _: consumer.stop(), dead_letters="table"))

    with EmbeddedBroker(auto_create_topics=False) as broker, Admin(broker.address) as admin:
        admin.create_topic("t")
        admin.create_topic("table", config={"cleanup_policy": "compact"})
        Group(broker.address, "t").play(shell, scenario)
    assert "'table' is compacted" in caplog.text


@both
def test_run_starts_before_its_dead_letter_topic_exists(shell, caplog):
    async def scenario(consumer):
        def handle(_):
            admin.create_topic("later")
            consumer.stop()
            raise GiveUp

        await maybe_await(consumer.run(handle, dead_letters="later"))

    with EmbeddedBroker(auto_create_topics=False) as broker, Admin(broker.address) as admin:
        admin.create_topic("t")
        Group(broker.address, "t").play(shell, scenario)
        assert len(broker.records("later", count=1)) == 1
    assert "cannot use the dead letter topic 'later'" in caplog.text


@both
def test_stop_during_a_loop_also_ends_the_next_run(shell, group):
    async def scenario(clients):
        async with group.member(clients.consumer) as consumer:
            async for _ in clients.iterate(consumer):
                consumer.stop()
            await maybe_await(consumer.run(lambda _: 1 / 0))

    run_on(shell, scenario)
    assert group.committed() == 1


@both
def test_late_stop_of_a_run_does_not_end_the_next_loop(shell, group):
    async def scenario(clients):
        async with group.member(clients.consumer) as consumer:
            await maybe_await(consumer.run(lambda _: consumer.stop()))
            consumer.stop()
            batches = clients.iterate(consumer.batches(until="end"))
            assert sum([each.record_count async for each in batches]) == 9

    run_on(shell, scenario)


def test_cancelled_run_keeps_its_partitions_for_a_later_commit(group):
    async def scenario(consumer):
        with anyio.CancelScope() as scope:
            await consumer.run(lambda _: scope.cancel())
        membership = consumer._core.membership
        assert not membership.stalled(consumer._session.clock() + 2 * membership.session_s)

    group.play("asyncio", scenario)


@both
def test_only_the_bad_record_of_a_batch_is_a_dead_letter(shell, group, new_topic):
    dead, stored = new_topic(), []

    def insert(records):
        offsets = [record.offset for record in records]
        records.clear()
        if 3 in offsets:
            raise ValueError
        stored.append(offsets)

    async def scenario(consumer):
        options = {"batch_size": 5, "batch_wait_ms": 600_000, "retry": Retry(2, 1)}
        async with running(consumer, insert, workers=3, dead_letters=dead, **options):
            await until(lambda: len(stored) == 4)

    group.play(shell, scenario)
    assert stored == [[0, 1], [2], [4], [5, 6, 7, 8, 9]]
    assert read(group.address, dead, 1)[0].value == b"3"
    assert group.committed() == 10


@dataclass
class Order:
    id: int


@both
@pytest.mark.parametrize("batch_size", [None, 10])
def test_typed_records_keep_their_bytes_as_dead_letters(shell, batch_size, address, new_topic):
    orders, dead = Topic(new_topic(), value=Avro(Order)), Topic(new_topic(), value=Avro(Order))
    unknown_schema, stored, undecodable = b"\0\x7f\0\0\0", [], []
    with Producer(address) as producer:
        for value in (Order(0), b"garbage", unknown_schema, Order(3), Order(4), Order(5)):
            producer.send(orders if isinstance(value, Order) else orders.name, value)

    def handle(argument):
        values = [record.value for record in (argument if batch_size else [argument])]
        if Order(4) in values:
            raise ValueError
        stored.extend(values)

    def report(argument, error, attempt):
        if isinstance(error, DecodeError):
            undecodable.append(((argument[0] if batch_size else argument).value, attempt))

    async def scenario(clients):
        options = {"retry": Retry(2, 1), "dead_letters": dead, "on_error": report}
        async with (
            clients.consumer(address, orders, group=orders.name, start="earliest") as consumer,
            running(consumer, handle, order="partition", batch_size=batch_size, **options),
        ):
            with anyio.fail_after(WAIT_S_MAX):
                await until(lambda: len(stored) == 3)

    run_on(shell, scenario)
    assert stored == [Order(0), Order(3), Order(5)]
    assert undecodable == [(b"garbage", 1), (unknown_schema, 1)]
    sent = [record.value for record in read(address, orders.name, 6)]
    assert [each.value for each in read(address, dead.name, 3)] == [sent[1], sent[2], sent[4]]


def test_manual_commit_covers_the_callers_batch_but_not_a_failed_one(group):
    def insert(records):
        if records[0].offset:
            raise KeyError
        consumer.commit()

    with group.member(commit="manual") as consumer, pytest.raises(KeyError):
        consumer.run(
            insert, batch_size=4, batch_wait_ms=600_000, on_error=lambda *_: consumer.commit()
        )
    assert group.committed() == 4


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 0},
        {"batch_wait_ms": 5},
        {"stop_timeout": -1},
        {"on_error": 1},
        {"on_error": anyio.sleep},
    ],
)
def test_invalid_options_are_refused(group, options):
    [name] = options
    with group.member() as consumer, pytest.raises(InvalidArgumentError, match=name):
        consumer.running(id, **options)


@pytest.mark.parametrize(("name", "timeout_ms"), [("g", 45), (None, 45_000)])
def test_invalid_session_timeout_is_refused(address, name, timeout_ms):
    with pytest.raises(InvalidArgumentError, match="session_timeout_ms"):
        Consumer(address, "t", group=name, session_timeout_ms=timeout_ms)


def test_session_timeout_is_in_effect_before_the_first_record(group):
    with group.member(session_timeout_ms=45_000) as consumer, Admin(group.address) as admin:
        assert consumer.poll(timeout=WAIT_S_MAX)
        assert consumer._member.group.membership.session_s == 45
        settings = {each.key: each.source for each in admin.alter_group_settings(group.topic)}
    assert settings["session_timeout_ms"] == "group"


@pytest.mark.parametrize(("now", "cause"), [(13, "blocks the event loop"), (2, "the coordinator")])
def test_eviction_is_logged_with_its_cause(now, cause):
    warnings = []
    member = Membership(
        "g", name=None, client_id="", rack=None, draw_id=str, handler_timeout_s=600,
        warn=warnings.append,
    )  # fmt: skip
    claim = GroupClaim(topic="t", partition=0, epoch=1, offset=0, leader_epoch=0, finished=())
    response = GroupHeartbeatResponse(0, None, 3000, 10_000, (claim,), (), (), ())
    member.on_response(member.request(0), response, 0)
    member.on_evicted(member.request(now), now)
    [warning] = warnings
    assert cause in warning


def simulate(script):
    """Run a script in virtual time, with a producer and two members that have not joined."""
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap

    def member(seed):
        return AsyncConsumer(address, "t", group="g", start="earliest", random=Random(seed))

    async def run():
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, random=Random(2)) as producer,
            member(3) as first,
            member(4) as second,
            asyncio.timeout(40),
        ):
            await admin.create_topic("t", partitions=2)
            await script(producer, first, second)

    cluster.run(run)


def test_failed_workers_release_their_partitions_until_the_next_read(caplog):
    async def script(producer, first, second):
        for partition in (0, 1):
            await producer.send("t", b"x", partition=partition)
        with pytest.raises(ZeroDivisionError):
            await first.run(lambda _: 1 / 0)
        await take(second, 2)
        assert (first.health().state, first.health().partitions) == ("failed", ())
        await second.close()
        await producer.send("t", b"x")
        await first.run(lambda _: first.stop())

    simulate(script)
    assert "partition(s) of group 'g': the workers have failed" in caplog.text


def test_partial_batch_waits_for_more_records():
    async def script(producer, consumer, _):
        batches = []
        async with consumer.running(batches.append, batch_size=10, batch_wait_ms=2000):
            await until(lambda: consumer.health().partitions)
            for _ in range(3):
                await producer.send("t", b"x", partition=0)
                await asyncio.sleep(0.5)
            assert not batches
            await asyncio.sleep(1)
        assert list(map(len, batches)) == [3]

    simulate(script)


def test_failing_batch_stops_no_other_partition_and_reads_little_ahead():
    async def script(producer, consumer, _):
        good = []

        def insert(records):
            if records[0].partition == 0:
                raise RetryAfter(3600)
            good.extend(record.offset for record in records)

        async with consumer.running(insert, batch_size=300):
            await producer.submit_many("t", [b"x"] * 9000, partition=0)
            await until(lambda: consumer.health().retrying == 1)
            await producer.submit_many("t", [b"x"] * 5000, partition=1)
            await until(lambda: len(good) == 5000)
            assert (await consumer.positions())["t", 0] <= 1200
        assert good == list(range(5000))

    simulate(script)


def test_long_retry_does_not_block_a_partition_that_comes_back():
    async def script(producer, first, second):
        failed, good = set(), []

        def handle(record):
            if record.partition not in failed:
                failed.add(record.partition)
                raise RetryAfter(3600)
            good.append(record)

        for partition in (0, 1):
            await producer.submit_many("t", [b"x"] * 2000, partition=partition)
        async with first.running(handle, order="partition"):
            await until(lambda: first.health().retrying == 2)
            await take(second, 1)
            await second.close()
            await until(lambda: len(good) == 2000)
            assert first.health().retrying == 1

    simulate(script)
