"""A follower's replay of the coordination log starts over if the log start overtakes it."""

import asyncio

import pytest

from streambus_broker.coordinators import replay, service, shard
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.cluster.disks.test_repair import broker_of
from tests.cluster.replication.test_compaction_marks import run
from tests.links.sites import TOPIC

NUMBER = coordination_partition("deleted")
BUSY = next(f"g{n}" for n in range(1000) if coordination_partition(f"g{n}") == NUMBER)


@pytest.mark.parametrize("slice_s", [0, 0.5])
def test_a_deleted_group_stays_deleted_if_the_log_start_overtakes_a_replay(slice_s, monkeypatch):
    class SlowSlice(service.TimeSlice):  # a simulated replay takes no time
        async def end_step(self, rest_s=0):
            await super().end_step(slice_s)

    monkeypatch.setattr(service, "TimeSlice", SlowSlice)
    monkeypatch.setattr(replay, "_READ_BYTES", 1)

    async def story(site):
        await site.admin.create_topic(TOPIC, partitions=1)
        await site.write(b"a")
        await site.commit("deleted", 1)
        await asyncio.sleep(10)
        logs = {n: broker_of(site, n).node.logs[COORDINATION_TOPIC, NUMBER] for n in site.machines}
        [leader] = [n for n, log in logs.items() if log.leads]
        for n in range(20):
            await site.commit(BUSY, n % 2)
        await site.admin.delete_group("deleted")
        await site.commit(BUSY, 0)
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:  # as when the log reaches 16 MiB
            patch.setattr(shard, "REFRESH_BYTES_MIN", 0)
            await asyncio.sleep(1)
        assert all(log.local_start_offset > 20 for log in logs.values())
        await asyncio.sleep(60)
        assert await site.offset("deleted") is None
        site.kill(leader)
        await asyncio.sleep(20)
        assert await site.offset("deleted") is None
        site.start(leader)
        await site.ready()

    run(story)
