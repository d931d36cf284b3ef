"""A checkpoint is found although compaction removes its record after the log's end was located."""

import asyncio

import pytest

from streambus_client import AsyncAdmin, AsyncImporter, AsyncProducer
from streambus_migrate.checkpoints import TOPIC, Checkpoints
from tests.support.waiting import wait_until


@pytest.mark.streambus(retention_check_ms=50)
@pytest.mark.parametrize("end", [None, 1])
def test_key_that_is_replaced_during_a_refresh_is_found(streambus_broker, end):
    address = streambus_broker.address

    def await_compaction():
        wait_until(lambda: streambus_broker.records(TOPIC)[0].offset == 1, "the compaction")

    async def read():
        class LateImporter(AsyncImporter):
            async def position(self, partition):
                found = await super().position(partition)
                await producer.send(TOPIC, b'"second"', key=b"key")
                await asyncio.to_thread(await_compaction)
                return found

        async with (
            AsyncAdmin(address) as admin,
            LateImporter(address) as importer,
            AsyncProducer(address) as producer,
        ):
            config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
            await admin.create_topic(TOPIC, partitions=1, config=config)
            await producer.send(TOPIC, b'"first"', key=b"key")
            checkpoints = Checkpoints(admin, importer, producer)
            await checkpoints.refresh(end)
            return checkpoints.get("key")

    assert asyncio.run(read()) == "second"
