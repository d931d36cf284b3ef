"""Behaviour in which the blocking and the async clients must not differ."""

from __future__ import annotations

import signal
from contextlib import AsyncExitStack, closing
from itertools import islice

import anyio
import pytest

from streambus_client.errors import InvalidArgumentError, TransactionStateError
from tests.client.both import maybe_await, run_on
from tests.client.stage import WAIT_S_MAX, GroupHarness, both, take, until


@both
@pytest.mark.parametrize("many", [False, True])
def test_submit_does_not_wait_for_expired_metadata(shell, many, broker_process):
    topic = broker_process.new_topic()

    async def scenario(clients):
        async with clients.producer(broker_process.address, metadata_age_ms_max=100) as producer:
            await maybe_await(producer.send(topic, b""))
            await anyio.sleep(0.11)  # the metadata has expired after this
            broker_process.send(signal.SIGSTOP)
            try:
                future = producer.submit_many(topic, [b""]) if many else producer.submit(topic, b"")
                if not clients.blocking:
                    future = finish_without_waiting(future)
                for wait in (future.result, producer.flush):
                    with pytest.raises(TimeoutError, match="acknowledged yet"):
                        await maybe_await(wait(0))
            finally:
                broker_process.revive()
            assert (await maybe_await(producer.send(topic, b""))).offset == 2

    run_on(shell, scenario)


def finish_without_waiting(coroutine):
    """The result of a coroutine that may yield to asyncio, but must not wait for a future."""
    with closing(coroutine), pytest.raises(StopIteration) as stop:
        while True:
            assert coroutine.send(None) is None
    return stop.value.value


@both
def test_metadata_in_use_is_refreshed_without_holding_batches(shell, address, new_topic):
    topic = new_topic()

    async def scenario(clients):
        async with clients.producer(address) as producer:
            await maybe_await(producer.send(topic, b""))
            core, clock = producer._core, producer._session.clock
            topics = producer._session.cluster.topics
            with producer._lock:
                route = topics[topic]
                assert core.refresh_at(topic) < core.fresh_until(topic)
                route.fetched_at -= core.refresh_at(topic) - clock() + 0.001
                core._routes.clear()
                future = await maybe_await(producer.submit(topic, b""))
                assert not route.stale or clock() > core.fresh_until(topic)
            assert (await maybe_await(future.result())).offset == 1
            with anyio.fail_after(WAIT_S_MAX):
                await until(lambda: topics[topic] is not route)

    run_on(shell, scenario)


@pytest.mark.parametrize("read", [lambda c: c.poll(1, timeout=WAIT_S_MAX), lambda c: islice(c, 1)])
def test_blocking_rebalance_callback_of_run_may_read(read):
    records = []

    def handle(record):
        records.append(record)
        if record.offset == 9:
            consumer.stop()

    with GroupHarness() as stage:
        with stage.member(on_assigned=lambda _: records.extend(read(consumer))) as consumer:
            consumer.run(handle)
        assert [each.offset for each in records] == list(range(10))
        assert stage.committed() == {0: 10}


def test_async_rebalance_callback_may_return_a_generator():
    async def scenario(consumer):
        assert (await take(consumer, 1))[0].offset == 0

    with GroupHarness() as stage:
        stage.run("asyncio", scenario, on_assigned=lambda assigned: (each for each in assigned))


def test_async_poll_in_a_rebalance_callback_of_run_is_rejected():
    members = []

    async def scenario(consumer):
        members.append(consumer)
        with pytest.raises(InvalidArgumentError, match="run is already in progress"):
            await maybe_await(consumer.run(lambda _: consumer.stop()))

    with GroupHarness() as stage:
        stage.run("asyncio", scenario, on_assigned=lambda _: members[0].poll(1))
        assert not any(stage.committed().values())


def test_blocking_rebalance_callback_that_returns_a_generator_is_rejected():
    async def scenario(consumer):
        with pytest.raises(InvalidArgumentError, match="is a generator"):
            await take(consumer, 1)

    with GroupHarness() as stage:
        stage.run("blocking", scenario, on_assigned=lambda assigned: (each for each in assigned))


@both
def test_run_that_is_refused_in_a_transaction_leaves_the_member_healthy(shell):
    async def scenario(clients):
        async with (
            stage.member(clients.consumer) as consumer,
            clients.producer(stage.address) as producer,
            AsyncExitStack() as stack,
        ):
            await take(consumer, 1)
            enter = stack.enter_context if clients.blocking else stack.enter_async_context
            await maybe_await(enter(producer.transaction(consumer)))
            with pytest.raises(TransactionStateError, match="cannot start workers"):
                await maybe_await(consumer.run(print))
            assert consumer.health().state != "failed"

    with GroupHarness() as stage:
        run_on(shell, scenario)
        assert stage.committed() == {0: 1}
