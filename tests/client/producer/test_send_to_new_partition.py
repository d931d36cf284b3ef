"""A producer refused a record for a partition that was newer than its metadata."""

from __future__ import annotations

from typing import Any

import pytest

from streambus_client import Consumer
from streambus_client.errors import PartitionNotFoundError
from tests.client.both import ClientFactory, run_on
from tests.client.stage import GroupHarness, both


@both
@pytest.mark.parametrize("method", ["send", "submit", "submit_many"])
def test_metadata_is_refreshed_before_partition_is_rejected(shell: str, method: str) -> None:
    async def scenario(clients: ClientFactory) -> None:
        async with clients.producer(stage.address) as producer:

            async def write(partition: int) -> None:
                value: Any = [b""] if method == "submit_many" else b""
                call = getattr(producer, method)("t", value, partition=partition)
                if not clients.blocking:
                    await call

            await write(0)
            stage.admin.alter_topic("t", partitions=2)
            await write(1)
            with pytest.raises(PartitionNotFoundError, match="it has 0 to 1"):
                await write(2)

    with GroupHarness(records=0) as stage:
        run_on(shell, scenario)
        with Consumer(stage.address, "t") as consumer:
            assert consumer.latest() == {("t", 0): 1, ("t", 1): 1}
