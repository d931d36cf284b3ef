"""A health check between the opening of a broker's two ports raised an internal error."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.broker import Broker
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_broker.telemetry.health import Health


def test_a_broker_is_not_ready_at_first(tmp_path: Path) -> None:
    async def first_health(broker: Broker) -> Health:
        while True:  # at each turn of the loop, as a request may come
            if broker.address:
                return broker.health()
            await asyncio.sleep(0)

    async def start() -> Health:
        broker = Broker(config_for(tmp_path, kafka_listen="127.0.0.1:0"))
        asking = asyncio.create_task(first_health(broker))
        async with broker:
            await asyncio.wait([asking])
        return asking.result()

    health = asyncio.run(start())
    assert not health.ready
    assert health.uptime_ms < 60_000
