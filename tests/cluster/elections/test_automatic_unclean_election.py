"""Topics with ``unclean_leader_election`` lose no more records than the election requires."""

import asyncio

import pytest

from streambus_broker.liveness.unclean_elections import UNCLEAN_CHECK_S
from streambus_broker.log.compaction import NO_COMPACTION
from tests.cluster.disks.test_repair import broker_of
from tests.cluster.disks.test_repair_compacted import log_of, offsets
from tests.cluster.replication.test_compaction_marks import run
from tests.links.sites import COMPACTED, TOPIC
from tests.support.slices import full_only


async def write_past_a_dead_follower(site):
    """Replicate two records, and supersede the first on the leader only; return both brokers."""
    config = {"min_insync_replicas": 1, "unclean_leader_election": True}
    await site.admin.create_topic(TOPIC, partitions=1, replication_factor=2, config=config)
    await site.write(b"old", key=b"first")
    await site.write(b"other", key=b"second")
    leader, follower = (await site.admin.describe_topic(TOPIC)).partitions[0].replicas
    site.kill(follower)
    await asyncio.sleep(12)
    await site.write(b"new", key=b"first")
    return leader, follower


@pytest.mark.parametrize("has_mark", [True, False])
def test_a_former_leader_regains_records_that_lost_records_had_superseded(has_mark):
    async def story(site):
        leader, follower = await write_past_a_dead_follower(site)
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await asyncio.sleep(2)
        assert offsets(broker_of(site, leader)) == [1, 2]
        if not has_mark:  # as in a replica that has copied the batches, but not yet the mark
            broker = broker_of(site, leader)
            log_of(broker).compaction = NO_COMPACTION
            broker.node.replicas[log_of(broker).partition_id].stored.checkpoint()
            broker.data_tree.sync()
        site.kill(leader)
        site.start(follower)
        await asyncio.sleep(25)
        assert log_of(broker_of(site, follower)).leads
        site.start(leader)
        await site.ready()
        await asyncio.sleep(3)
        assert offsets(broker_of(site, leader)) == offsets(broker_of(site, follower)) == [0, 1]

    run(story)


@pytest.mark.parametrize("phase", [pytest.param(0, marks=full_only), 0.5])
def test_replicas_that_return_together_after_a_long_outage_lose_nothing(phase):
    async def story(site):
        leader, follower = await write_past_a_dead_follower(site)
        site.kill(leader)
        await asyncio.sleep((4 + phase) * UNCLEAN_CHECK_S)
        site.start(follower)
        await asyncio.sleep(0.7 * UNCLEAN_CHECK_S)
        site.start(leader)
        await site.ready()
        assert await site.values() == [b"old", b"other", b"new"]

    run(story, brokers=5)
