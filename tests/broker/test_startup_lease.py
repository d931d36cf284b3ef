"""A single broker serves its partitions as soon as its start has returned."""

import asyncio

from streambus_broker.broker import Broker
from streambus_broker.liveness import registration
from tests.broker.conftest import config_for


def test_start_waits_for_the_lease_after_a_slow_election(tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "_PAUSE_S", 0)  # the election outlasts this wait

    async def has_lease():
        async with Broker(config_for(tmp_path)) as broker:
            return not broker.node.is_lease_expired()

    assert all(asyncio.run(has_lease()) for _ in range(5))
