"""asyncio's cancellation cut an abort off, and the transaction held up all readers for a minute.

anyio's shield stops only anyio's cancellation, not ``Task.cancel`` or ``asyncio.timeout``.
"""

from __future__ import annotations

import asyncio

import pytest

from streambus_client import AsyncProducer, Consumer
from tests.client.stage import GroupHarness, until


def test_readers_are_not_blocked() -> None:
    async def transact(producer: AsyncProducer) -> None:
        async with producer.transaction() as transaction:
            for _ in range(2):
                await transaction.send("t", bytes(1000))
            await until(lambda: end_of_log() == 2)
            task = asyncio.current_task()
            assert task is not None
            task.cancel()  # it arrives at the first wait of the abort
            raise KeyError

    def end_of_log() -> int:
        with Consumer(stage.address, "t", isolation="uncommitted") as consumer:
            return sum(consumer.latest().values())

    async def scenario() -> None:
        # Under another name of the broker the abort needs a new connection, as in a cluster.
        address = stage.address.replace("127.0.0.1", "localhost")
        async with AsyncProducer(address, batch_bytes_max=1000) as producer:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(transact(producer))

    with GroupHarness(records=0) as stage:
        asyncio.run(scenario())
        assert "open" not in [each.state for each in stage.admin.list_transactions()]
        stage.producer.send("t", b"behind")
        with Consumer(stage.address, "t", start="earliest") as consumer:
            assert [record.value for record in consumer.poll(timeout=30)] == [b"behind"]
