"""The cases of an unclean election that the matrix's workload does not reach."""

import asyncio
import json

import pytest

from streambus_broker.controller.state import ClusterState
from streambus_broker.controller.truncations import first_lost_offset, with_truncations
from streambus_client.errors import OffsetOutOfRangeError
from tests.links.sites import TOPIC
from tests.recovery.recoveries import AT_RISK, UncleanElection, node_of
from tests.recovery.test_matrix import NEW, consumer_of, drain


def play(story, safe=(b"safe",)):
    recovery = UncleanElection()
    site = recovery.site

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC, partitions=1)
            await site.commit("g", 0)
            await recovery.prepare()
            await site.write(*safe)
            await recovery.checkpoint()
            await site.write(*AT_RISK)
            await story(site, recovery)

    site.run(program, limit_s=300)


@pytest.mark.parametrize("safe", [(), (b"safe",)])
def test_a_returning_replica_saves_the_lost_records(safe):
    async def story(site, recovery):
        async with site.aborted(b"aborted"):
            pass
        await asyncio.sleep(1)
        await recovery.recover()
        await site.write(*NEW)
        await asyncio.sleep(3)
        assert node_of(site).state.partition(TOPIC, 0).in_sync == (2, 3)
        site.machines[2].kill(power_loss=True, mode="drop")
        disk = site.machines[2].disk
        [path] = [each for each in disk.files() if "cut-records/orders/" in each]
        lines = disk.content(path).splitlines()
        assert [json.loads(line)["value"].encode() for line in lines] == AT_RISK

    play(story, safe)


def test_a_late_commit_is_set_back_and_a_new_one_stays():
    async def story(site, recovery):
        async with consumer_of(site, group="g") as consumer:
            await drain(consumer)
            await recovery.recover()
            await site.write(*NEW)
            await consumer.commit()
        assert await site.offset("g") == 1
        await site.commit("g", 7)
        await site.power_cut()
        assert await site.offset("g") == 7

    play(story)


def test_a_member_that_starts_during_the_outage_skips_nothing():
    async def story(site, recovery):
        await site.commit("g", 4)
        await recovery.go_offline()
        async with consumer_of(site, group="g") as consumer:
            assert await drain(consumer) == []
            await recovery.elect()
            await site.write(*NEW)
            with pytest.raises(OffsetOutOfRangeError, match="from offset 1 on"):
                await drain(consumer)
            await consumer.seek(TOPIC, 0, 1)
            assert await drain(consumer) == NEW

    play(story)


def test_truncations_survive_a_snapshot_and_the_lowest_later_one_counts():
    async def story(site, recovery):
        await recovery.recover()
        state = ClusterState()
        state.load(node_of(site).state.encode())
        record = state.partition(TOPIC, 0)
        for end, expected in ((5, [1, 5, None]), (0, [0, 0, None])):
            known = with_truncations(
                state.truncations, state.topics.values(), {record.partition_id: end}
            )
            epochs = (0, record.leader_epoch, record.leader_epoch + 1)
            assert [
                first_lost_offset(known, record.partition_id, each) for each in epochs
            ] == expected

    play(story)
