"""A submitted record that fails is not lost silently while its input counts as processed."""

import asyncio
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, AsyncQueueConsumer, Retry
from streambus_client._producer.outcome import LOST_OUTPUT
from streambus_client.errors import ClientError


@pytest.mark.parametrize(
    ("route", "failure", "attempts", "is_logged"),
    [
        ("group", "early", 2, False),
        ("queue", "early", 2, False),
        ("loop", "early", 1, True),
        ("group", "late", 1, True),
        ("queue", "late", 1, True),
        ("group", "handled", 1, False),
        ("queue", "handled", 1, False),
        ("loop", "handled", 1, False),
        ("queue", "flushed", 1, False),
    ],
)
def test_refused_output_fails_its_job_or_is_logged(route, failure, attempts, is_logged, caplog):
    cluster, calls = SimulatedCluster(1, brokers=1), []

    async def program():
        async def handle(record):
            calls.append(record)
            future = await producer.submit("keyed", b"", key=b"k" if calls[1:] else None)
            if failure == "early":
                await producer.submit("other", b"")
                await asyncio.sleep(1)
            elif failure == "handled":
                with suppress(ClientError):
                    await future
            elif failure == "flushed":
                with suppress(ClientError):
                    await producer.flush()

        if route == "queue":
            consumer = AsyncQueueConsumer(cluster.address, "jobs", group="q")
        else:
            consumer = AsyncConsumer(cluster.address, "jobs", group="g", start="earliest")
        async with (
            AsyncAdmin(cluster.address) as admin,
            AsyncProducer(cluster.address) as producer,
            consumer,
        ):
            await admin.create_topic("keyed", config={"cleanup_policy": "compact"})
            for name in ("jobs", "other"):
                await admin.create_topic(name)
            await producer.send("jobs", b"")
            with suppress(TimeoutError):
                async with asyncio.timeout(20):
                    if route == "loop":
                        async for record in consumer:
                            await handle(record)
                    await consumer.run(handle, retry=Retry(3))
            assert (len(calls), LOST_OUTPUT in caplog.text) == (attempts, is_logged)
            with suppress(ClientError):
                await producer.flush()

    cluster.run(program)
