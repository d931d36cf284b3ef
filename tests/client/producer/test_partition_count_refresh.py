"""Regression: ``partition_count`` was never refreshed unless the producer wrote to the topic."""

from __future__ import annotations

import time

import anyio

from streambus_client import Producer
from tests.client.both import ClientFactory, maybe_await, run_on
from tests.client.producer.test_io_loop import wait_until
from tests.client.stage import GroupHarness, both


@both
def test_stale_metadata_is_refreshed(shell: str) -> None:
    async def scenario(clients: ClientFactory) -> None:
        async with clients.producer(stage.address, metadata_age_ms_max=100) as producer:
            assert await maybe_await(producer.partition_count("t")) == 1
            stage.admin.alter_topic("t", partitions=2)
            await anyio.sleep(0.11)  # the producer's metadata is too old after this
            assert await maybe_await(producer.partition_count("t")) == 2

    with GroupHarness(records=0) as stage:
        run_on(shell, scenario)


def test_metadata_in_use_is_refreshed_without_holding_batches(address, new_topic):
    topic = new_topic()
    with Producer(address) as producer:
        producer.submit(topic, b"").result()
        core, topics = producer._core, producer._session.cluster.topics
        with producer._lock:
            route = topics[topic]
            assert core.refresh_at(topic) < core.fresh_until(topic)
            route.fetched_at -= core.refresh_at(topic) - time.monotonic() + 0.001
            core._routes.clear()
            future = producer.submit(topic, b"")
            assert not route.stale or time.monotonic() > core.fresh_until(topic)
        assert future.result().offset == 1
        wait_until(lambda: topics[topic] is not route)
