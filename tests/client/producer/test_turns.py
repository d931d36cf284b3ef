"""Concurrent transactions of one producer wait their turn."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest

from streambus_client import AsyncProducer, Producer
from streambus_client.errors import ClientClosedError, TransactionStateError
from tests.client.producer.test_transactions import OurError, values
from tests.support.waiting import wait_until

EVEN = sorted(b"%d" % number for number in range(0, 20, 2))


def test_threads_share_a_producer(address, new_topic):
    topic = new_topic()

    def request(number):
        with suppress(OurError), producer.transaction() as tx:
            tx.send(topic, b"%d" % number)
            if number % 2:
                raise OurError

    with Producer(address) as producer, ThreadPoolExecutor(20) as pool:
        list(pool.map(request, range(20)))
    wait_until(lambda: sorted(values(address, topic)) == EVEN)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_tasks_get_their_turns_in_order(backend, address, new_topic):
    topic, arrived, entered = new_topic(), [], []

    async def request(producer, number):
        arrived.append(number)
        with suppress(OurError):
            async with producer.transaction() as tx:
                entered.append(number)
                await tx.send(topic, b"%d" % number)
                if number % 2:
                    raise OurError

    async def scenario():
        async with AsyncProducer(address) as producer, anyio.create_task_group() as tasks:
            for number in range(20):
                tasks.start_soon(request, producer, number)

    anyio.run(scenario, backend=backend)
    assert entered == arrived
    wait_until(lambda: sorted(values(address, topic)) == EVEN)


def start_transaction(producer, *, inside=False):
    async def empty():
        async with producer.transaction() as tx:
            pass
        return tx.committed

    return asyncio.create_task(empty(), context=None if inside else contextvars.Context())


def test_cancelled_waiters_pass_their_turn(address):
    async def scenario():
        async with AsyncProducer(address) as producer:
            async with producer.transaction():
                waiting, woken, last = (start_transaction(producer) for _ in range(3))
                await asyncio.sleep(0)
                waiting.cancel()
                await asyncio.wait([waiting])
                assert not woken.done()
            woken.cancel()
            assert await last

    asyncio.run(scenario())


def test_no_task_waits_for_ever(address):
    async def scenario():
        async with AsyncProducer(address, delivery_timeout_ms=50) as hasty, hasty.transaction():
            with pytest.raises(TransactionStateError, match="nested"):
                await start_transaction(hasty, inside=True)
            with pytest.raises(TransactionStateError, match="delivery_timeout_ms"):
                await start_transaction(hasty)
        async with AsyncProducer(address) as producer:
            await producer.transaction().__aenter__()
            waiting = start_transaction(producer)
            await asyncio.sleep(0)
        with pytest.raises(ClientClosedError):
            await waiting

    asyncio.run(scenario())


def test_no_thread_waits_for_ever(address):
    with ThreadPoolExecutor(1) as pool:
        with Producer(address, delivery_timeout_ms=50) as hasty, hasty.transaction():
            with pytest.raises(TransactionStateError, match="nested"):
                contextvars.Context().run(hasty.transaction().__enter__)
            with pytest.raises(TransactionStateError, match="delivery_timeout_ms"):
                pool.submit(hasty.transaction().__enter__).result()
        with Producer(address) as producer:
            producer.transaction().__enter__()
            waiting = pool.submit(producer.transaction().__enter__)
            wait_until(waiting.running)
        assert isinstance(waiting.exception(), ClientClosedError)
