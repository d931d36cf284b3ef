"""Regression: ``partition_count`` was never refreshed unless the producer wrote to the topic."""

from __future__ import annotations

import anyio

from tests.client.both import ClientFactory, maybe_await, run_on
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
