"""`AsyncQueueConsumer` on a simulated cluster."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from streambus_client import (
    AsyncConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    GiveUp,
    Retry,
    RetryAfter,
    current_attempt,
)
from streambus_client.errors import (
    AcknowledgeError,
    InvalidDelayError,
    InvalidSettingError,
    LockLostError,
    QueueLimitError,
    RequestTimedOutError,
    TopicNotFoundError,
    WrongGroupKindError,
)
from tests.broker.matrices import diagonal
from tests.queues.raw import DAY_MS, offsets, simulate, simulated
from tests.support.slices import full_only

HOST = "10.0.9.9"


def member(world, topics="jobs", **options):
    options.setdefault("group", world.group)
    return AsyncQueueConsumer(world.cluster.address, topics, random=world.cluster.random, **options)


async def until(condition, timeout_s=120):
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.01)


async def fill(world, topic, partitions, count=1):
    async with AsyncProducer(world.cluster.address, random=world.cluster.random) as producer:
        for partition in partitions:
            await producer.submit_many(topic, [b"v"] * count, partition=partition)


class Handler:
    """Records its calls, takes some time, and raises the error of the record's offset."""

    def __init__(self, world, duration_s=0.0, errors=None):
        self.world, self.duration_s, self.errors = world, duration_s, errors or {}
        self.records, self.attempts, self.times = [], [], []

    async def __call__(self, record):
        self.records.append(record)
        self.attempts.append(current_attempt())
        self.times.append(self.world.cluster.now_s)
        if self.duration_s:
            await asyncio.sleep(self.duration_s)
        if record.offset in self.errors:
            raise self.errors[record.offset]

    async def called(self, count, timeout_s=120):
        await until(lambda: len(self.records) >= count, timeout_s)

    def waits(self, offset):
        calls = zip(self.records, self.times, strict=True)
        return [
            round(b - a) for a, b in pairwise(at for each, at in calls if each.offset == offset)
        ]


@simulated(brokers=1)
async def test_a_handler_lasts_100_lock_periods_and_runs_once(world):
    await world.create(lock_duration_ms=200)
    await world.send(1)
    handler = Handler(world, 20)
    async with (
        member(world) as one,
        member(world) as other,
        one.running(handler),
        other.running(handler),
    ):
        await asyncio.sleep(23)
    assert handler.attempts == [1]
    assert (await world.status()).totals.accepted == 1


@simulated(brokers=1)
async def test_release_and_crash_both_back_off(world):
    await world.create(retry_wait_ms=2000)
    await world.send(1)
    handler = Handler(world, 0.1, {0: OSError()})
    crashing = member(world)
    process = world.cluster.process("worker", HOST)
    process.start(lambda: serve(crashing, handler))
    await handler.called(2)
    process.kill()
    async with member(world) as queue, queue.running(handler):
        await handler.called(3)
    assert (handler.attempts, handler.waits(0)) == ([1, 2, 3], [2, 4])


async def serve(queue, handler, **options):
    async with queue:
        await queue.run(handler, **options)


@simulated(brokers=1)
async def test_polled_records_are_renewed_until_the_handler_timeout(world):
    raw = await world.create(lock_duration_ms=300)
    await world.send(2)
    async with member(world, handler_timeout_ms=5000) as queue:
        first, second = await queue.poll(2)
        assert await raw.fetch(wait_ms=4000) == []
        queue.done(first)
        assert [job[:2] for job in await raw.fetch(wait_ms=2000)] == [(1, 2)]
        queue.done(second)
        with pytest.raises(AcknowledgeError, match="handler_timeout_ms") as raised:
            await queue.commit()
        assert kinds(raised) == {1: LockLostError}
        await queue.commit()
        with pytest.raises(LockLostError):
            queue.done(first)


def kinds(raised):
    return {offset: type(error) for (_, _, offset), error in raised.value.failures.items()}


@simulated(brokers=1)
async def test_a_hung_handler_is_cancelled_until_its_attempts_are_used(world):
    await world.create(attempts_max=3, retry_wait_ms=0)
    await world.send(3)
    events = []

    async def handle(record):
        if record.offset == 0:
            events.append(current_attempt())
            try:
                await asyncio.Event().wait()
            finally:
                events.append("ended")

    async with member(world, handler_timeout_ms=2000) as queue, queue.running(handle):
        await asyncio.sleep(10)
        assert (queue.health().state, queue.health().unconfirmed) == ("reading", 0)
    assert events == [1, "ended", 2, "ended", 3, "ended"]
    assert (await world.status()).totals[:3] == (2, 0, 1)


@simulated(brokers=1)
async def test_each_record_gets_its_own_outcome(world):
    await world.create(dead_letter_topic="dead")
    await world.send(4)
    async with member(world) as queue:
        done, later, bad, excessive = await queue.poll(4)
        queue.done(done)
        queue.release(later, delay_ms=5000)
        queue.reject(bad, reason="no address \udc80")
        queue.release(excessive, delay_ms=1000 * DAY_MS)
        with pytest.raises(AcknowledgeError) as raised:
            await queue.commit()
        assert kinds(raised) == {3: InvalidDelayError}
        assert await queue.poll() == [excessive]
        assert await queue.poll(timeout=4) == []
        assert await queue.poll(timeout=2) == [later]
        assert queue.attempt(later) == 2
    [letter] = await world.letters()
    assert "no address" in letter.header("streambus.error")


@pytest.mark.parametrize(
    ("retry", "expected"),
    [
        (None, [[1, 2], [1, 2], [], [4, 4]]),
        (Retry(2, wait_ms=3000, on=OSError), [[3], [], [], [4]]),
        (Retry(9, wait_ms=2000), [[2, 4], [2, 4], [], [4, 4]]),
    ],
)
def test_retry_policies(retry, expected, caplog):
    async def scenario(world):
        await world.create(attempts_max=3, retry_wait_ms=1000)
        await world.send(4)
        handler = Handler(
            world, 0, dict(enumerate([OSError(), KeyError(), GiveUp(), RetryAfter(4)]))
        )
        async with member(world) as queue, queue.running(handler, retry=retry):
            await asyncio.sleep(10)
            health = queue.health()
        assert [handler.waits(offset) for offset in range(4)] == expected
        assert (health.ok, health.failures, health.dead_letters) == (True, len(handler.records), 4)
        assert (await world.status()).totals.given_up == 4

    simulate(scenario, brokers=1)
    assert caplog.text.count("gives up after 3") == (retry is not None and retry.attempts > 3)
    assert caplog.text.count("; giving up") == 4


@simulated(brokers=1)
async def test_a_batch_waits_for_records_and_only_its_bad_record_fails(world):
    await world.create(attempts_max=1)
    sizes, handled = [], []

    async def handle(records):
        sizes.append(len(records))
        if 5 in offsets(records):
            raise OSError
        handled.extend(offsets(records))

    async with member(world) as queue, queue.running(handle, batch_size=8, batch_wait_ms=2000):
        for _ in range(5):
            await world.send(2)
            await asyncio.sleep(0.3)
        await until(lambda: len(handled) == 9)
    assert sizes == [8, 4, 4, 2, 1, 1, 2, 2]
    assert (await world.status()).totals[:3] == (9, 0, 1)


@simulated(brokers=1)
async def test_slow_jobs_spread_evenly(world):
    await world.create()
    handlers = [Handler(world, 0.05) for _ in range(16)]
    async with AsyncExitStack() as stack:
        for handler in handlers:
            queue = await stack.enter_async_context(member(world))
            await stack.enter_async_context(queue.running(handler))
        await asyncio.sleep(1)
        await world.send(1000)
        await until(lambda: sum(len(each.records) for each in handlers) == 1000, timeout_s=3.5)
    assert all(61 <= len(each.records) <= 64 for each in handlers)


@simulated(brokers=1)
async def test_polls_follow_the_programs_speed_and_unstarted_records_return(world):
    raw = await world.create()
    await world.send(6000)
    async with member(world) as queue:
        sizes = []
        while sum(sizes) < 3000:
            sizes.append(len(records := await queue.poll()))
            for record in records:
                queue.done(record)
        assert (sizes[0], len(sizes) < 25) == (1, True), sizes
        began_s = asyncio.get_running_loop().time()
        await asyncio.sleep(1)
        assert (await world.status()).acquired == 0
        per_s = sizes[-1] / (asyncio.get_running_loop().time() - began_s)
        assert len(await queue.poll()) == 1 + int(per_s / 20)  # one record, and 50 ms of work
        assert {job.attempt for job in await raw.fetch()} == {1}


@simulated(brokers=1)
async def test_polls_without_a_wait_get_records_despite_long_pauses(world):
    await world.create()
    await world.send(3)
    async with member(world) as queue:
        for _ in range(9):
            for record in await queue.poll(timeout=0):
                queue.done(record)
            await asyncio.sleep(2)
    assert (await world.status()).totals.accepted == 3


@simulated(brokers=1)
async def test_an_exception_fails_only_the_started_record(world):
    raw = await world.create(retry_wait_ms=0)
    await world.send(100)

    async def program():
        async with member(world) as queue:
            async for record in queue:
                if record.offset == 50:
                    raise KeyError
                queue.done(record)

    with pytest.raises(KeyError):
        await program()
    assert [job[:2] for job in await raw.fetch()] == [(50, 2)] + [(n, 1) for n in range(51, 100)]
    assert not (await world.admin.describe_group(world.group)).members


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_an_unfinished_handler_is_released(is_cancelled):
    async def scenario(world):
        raw = await world.create()
        await world.send(1)
        handler = Handler(world, 1000)
        async with member(world) as queue:
            run = asyncio.create_task(queue.run(handler, stop_timeout=1))
            await handler.called(1)
            (run.cancel if is_cancelled else queue.stop)()
            await until(run.done, timeout_s=1.1)
            assert [job[:2] for job in await raw.fetch()] == [(0, 2)]
            assert queue.health().state == "stopped"

    simulate(scenario, brokers=1)


@simulated()
async def test_commit_names_exactly_the_unconfirmed_records(world):
    await world.create()
    await world.send(3)
    async with member(world) as queue:
        confirmed, late, held = await queue.poll(3)
        queue.done(confirmed)
        await queue.commit()
        world.cluster.pause(world.leader())
        queue.done(late)
        with pytest.raises(AcknowledgeError) as raised:
            await queue.commit(timeout=0.2)
        assert kinds(raised) == {1: RequestTimedOutError}
        await asyncio.sleep(8)
        queue.done(held)
        await queue.commit()
        assert (await world.status()).totals.accepted == 3


@simulated(brokers=1)
async def test_a_paused_member_starts_no_record_whose_lock_has_expired(world):
    raw = await world.create(lock_duration_ms=1000)
    await world.send(200)
    handler, queue = Handler(world, 0.002), member(world)
    process = world.cluster.process("worker", HOST)
    run = process.start(serve, queue, handler)
    await handler.called(50)
    process.pause()
    count = len(handler.records)
    await asyncio.sleep(2)
    assert any(job.attempt == 2 and job.offset >= count for job in await raw.fetch())
    process.resume()
    await asyncio.sleep(0.5)
    assert len(handler.records) == count
    queue.stop()
    await run


@simulated(brokers=1)
async def test_a_limit_is_reported_and_does_not_end_a_run(world):
    raw = await world.create(locks_max=1)
    await world.send(2)
    held, handler = await raw.fetch(), Handler(world)
    async with member(world) as queue:
        with pytest.raises(QueueLimitError, match="locks_max"):
            await queue.poll()
        async with queue.running(handler):
            await asyncio.sleep(3)
            assert (queue.health().state, "locks_max" in queue.health().reason) == ("waiting", True)
            await raw.ack(held)
            await handler.called(1)
            assert queue.health().state == "reading"


@simulated(brokers=1)
async def test_wrong_names_are_refused(world):
    await world.create()
    async with member(world, group="plain") as queue:
        with pytest.raises(WrongGroupKindError):
            await queue.poll(timeout=0.5)
    async with AsyncConsumer(world.cluster.address, "jobs", group=world.group) as consumer:
        with pytest.raises(WrongGroupKindError):
            await consumer.poll(timeout=0.5)
    async with member(world, "typo") as queue:
        with pytest.raises(TopicNotFoundError, match="typo"):
            await queue.run(Handler(world))
        assert queue.health().state == "failed"


@simulated()
async def test_one_slow_worker_serves_all_leaders_and_later_partitions(world):
    await world.admin.create_topic("wide", partitions=3)
    await fill(world, "wide", range(3), 5)
    handler = Handler(world, 0.5)
    async with member(world, ["jobs", "wide"], group="new") as queue, queue.running(handler):
        await handler.called(15, timeout_s=8)
        assert set(Counter(each.partition for each in handler.records[:9]).values()) == {3}
        await world.admin.alter_topic("wide", partitions=4)
        await fill(world, "wide", [3])
        await world.send(1)
        await handler.called(17, timeout_s=7)
        await world.admin.delete_topic("wide")
        await until(lambda: queue.health().state == "waiting")
        await world.admin.create_topic("wide")
        await fill(world, "wide", [0])
        await handler.called(18, timeout_s=5)
    assert set(handler.attempts) == {1}


@diagonal
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("role", ["leader", "coordinator"])
def test_a_run_survives_a_failover(fault, role):
    async def scenario(world):
        await world.create()
        await world.send(200)
        handler = Handler(world, 0.02)
        async with member(world) as queue, queue.running(handler, workers=4):
            await handler.called(50)
            getattr(world.cluster, fault)(getattr(world, role)())
            await asyncio.sleep(10)
            assert queue.health().state == "reading", queue.health()
            assert (await world.status()).totals.accepted == 200
        assert set(offsets(handler.records)) == set(range(200))

    simulate(scenario)


def run_with_faults(seed):
    """No record returns after a confirmed acknowledgement; return the trace."""
    trace, confirmed = [], set()

    async def scenario(world):
        await world.create(attempts_max=255, retry_wait_ms_max=200, lock_duration_ms=2000)
        await world.send(200)

        async def work(queue):
            async def handle(record):
                trace.append((world.cluster.now_s, record.offset, record.offset in confirmed))
                await asyncio.sleep(world.cluster.random.random())
                queue.done(record)
                await queue.commit()
                confirmed.add(record.offset)

            await serve(queue, handle, workers=3)

        queues = [member(world), member(world)]
        runs = asyncio.gather(*map(work, queues))
        await world.cluster.trouble(15)
        await asyncio.sleep(30)
        for queue in queues:
            queue.stop()
        await runs
        assert (await world.status()).totals.accepted == 200

    simulate(scenario, seed=seed)
    assert {each[1:] for each in trace} == {(offset, False) for offset in range(200)}, seed
    return trace


@full_only
def test_the_same_seed_gives_the_same_trace():
    assert run_with_faults(1) == run_with_faults(1)


@simulated(brokers=1)
async def test_a_member_cannot_add_the_dead_letter_topic_to_its_queue(world):
    await world.create(dead_letter_topic="dead")
    await fill(world, "dead", [0])
    async with member(world, "dead") as queue:
        with pytest.raises(InvalidSettingError, match="another group"):
            await queue.poll(timeout=10)
    assert not await world.admin.create_queue(world.group, "jobs", dead_letters="dead")
    async with member(world, "dead", group="inspect") as queue:
        assert offsets(await queue.poll(timeout=10)) == [0]


@simulated(brokers=1)
async def test_a_handler_cannot_acknowledge_the_attempt_after_its_release(world):
    await world.create()
    await world.send(1)
    errors = []

    async def handle(record):
        if current_attempt() == 1:
            queue.release(record, delay_ms=0)
            await asyncio.sleep(1)
            queue.reject(record)
        await asyncio.sleep(2)

    async def on_error(_record, error, _attempt):
        errors.append(type(error))

    async with member(world) as queue, queue.running(handle, workers=2, on_error=on_error):
        await asyncio.sleep(5)
    assert (errors, (await world.status()).totals.accepted) == ([LockLostError], 1)


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("polls", [False, True])
def test_accepting_a_job_before_its_output_is_written_warns(polls, flushes, caplog):
    async def scenario(world):
        await world.create()
        await world.send(1)

        async def handle(_):
            await producer.submit("dead", b"next job")
            if flushes:
                await producer.flush()
            queue.stop()

        async with AsyncProducer(world.cluster.address) as producer, member(world) as queue:
            if polls:
                await handle(record := await anext(queue))
                queue.done(record)
            else:
                await queue.run(handle)

    simulate(scenario, brokers=1)
    assert ("a crash loses them" in caplog.text) != flushes


@simulated(brokers=1)
async def test_stop_ends_the_loops_of_all_tasks_whether_idle_or_busy(world):
    await world.create()
    await world.send(2)

    async def work():
        async for record in queue:
            await asyncio.sleep(5)
            queue.done(record)

    async with member(world) as queue, asyncio.timeout(60):
        loops = asyncio.gather(*(work() for _ in range(4)))
        await asyncio.sleep(3)
        queue.stop()
        await loops
        await world.send(1)
        assert (await anext(aiter(queue))).offset == 2
    assert (await world.status()).totals.accepted == 2
