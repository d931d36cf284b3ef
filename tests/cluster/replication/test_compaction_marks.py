"""Compaction marks reach every replica without taking an offset."""

import asyncio

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.log.compaction import CompactionExtent
from streambus_broker.partitions.compaction_marks import compact_to
from streambus_client import AsyncProducer, TopicPartition
from tests.cluster.backup.test_backup_faults import create_on
from tests.cluster.disks.test_repair import broker_of
from tests.cluster.disks.test_repair_compacted import log_of, offsets
from tests.links.sites import COMPACTED, LINK, TOPIC, Site, create_linked_topic, two_sites
from tests.upgrades import releases

FORGETFUL = {**COMPACTED, "delete_retention_ms": 200}


def run(story, brokers=3):
    site = Site(0, brokers=brokers, retention_check_ms=100)

    async def program():
        async with site.connected():
            await story(site)

    site.run(program)


async def expect(site, batches, end):
    """Wait for compaction, then check the base offsets and the end offset of every replica."""
    await asyncio.sleep(3)
    for broker in (broker_of(site, each) for each in site.machines):
        assert (offsets(broker), log_of(broker).next_offset) == (batches, end)


async def compact_alone_and_die(site, clean_to):
    """Have the leader compact without telling any follower; return its id."""
    [leader] = [each for each in site.machines if log_of(broker_of(site, each)).leads]
    broker = broker_of(site, leader)
    log = log_of(broker)

    async def compact():
        for connection in list(broker.node.fetch_sessions._sessions):
            connection.abort()
        site.isolate(leader)
        replica = broker.node.replicas[log.partition_id]
        compact_to(broker.node, replica, CompactionExtent(clean_to, 0))
        while log.compaction.cleaned_to < clean_to:
            await asyncio.sleep(0.01)

    await site.machines[leader].process.start(compact)
    site.kill(leader)
    site.heal()
    await asyncio.sleep(15)
    for other in site.machines.keys() - {leader}:
        assert not log_of(broker_of(site, other)).compaction.marks
    return leader


@pytest.mark.parametrize("brokers", [1, 3])
def test_the_last_tombstone_stays_until_a_record_follows(brokers):
    async def story(site):
        await site.admin.create_topic(TOPIC, partitions=1, config=FORGETFUL)
        await site.write(b"old", None, key=b"first")
        await site.write(b"old", None)
        await expect(site, [3], 4)
        await site.power_cut()
        await expect(site, [3], 4)
        await site.write(b"new", key=b"other")
        await expect(site, [4], 5)

    run(story, brokers)


def test_an_aborted_transaction_at_the_end_stays_until_a_record_follows():
    async def story(site):
        await site.admin.create_topic(TOPIC, partitions=1)
        await site.write(b"old", None)
        async with site.aborted(b"aborted"):
            pass
        await site.admin.alter_topic(TOPIC, config=FORGETFUL)
        await expect(site, [1, 2, 3], 4)
        assert await site.values() == [None]
        await site.write(b"new", key=b"other")
        await expect(site, [4], 5)

    run(story)


def test_a_new_leader_catches_up_with_a_mark_that_only_its_predecessor_has():
    async def story(site):
        await site.admin.create_topic(TOPIC, partitions=1)
        await site.write(b"old", b"new")
        site.start(await compact_alone_and_die(site, 2))
        await site.ready()
        await expect(site, [1], 2)

    run(story)


def test_a_new_replica_knows_a_producer_whose_batches_are_gone():
    async def story(site):
        await create_on(site, TOPIC, 1)
        async with AsyncProducer(site.address, acks="all", random=site.random) as other:
            await other.send(TOPIC, b"old", key=b"k")
        await site.write(b"new")
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await asyncio.sleep(1)
        await site.admin.reassign({TopicPartition(TOPIC, 0): (1, 2, 3)})
        await expect(site, [1], 2)
        known = [sorted(log_of(broker_of(site, n)).producers.last_batches()) for n in (1, 2, 3)]
        assert len(known[0]) == 2
        assert known == [known[0]] * 3

    run(story)


@two_sites(east_brokers=3)
async def test_a_reversal_allows_for_the_mark_of_an_offline_replica(east, west):
    await create_linked_topic(east, west, b"common", cleanup_policy="compact")
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"supersedes it")
    offline = await compact_alone_and_die(east, 2)
    await east.admin.reverse_link(LINK, west.address)
    await east.caught_up()
    east.start(offline)
    await east.ready()
    await expect(east, [0], 1)


def test_marks_are_appended_until_the_upgrade_is_final():
    async def story(site):
        await site.admin.create_topic(TOPIC, partitions=1)
        await site.write(b"old", None)
        await site.admin.alter_topic(TOPIC, config=FORGETFUL)
        await expect(site, [1, 2, 3], 4)
        for node_id, machine in site.machines.items():
            site.kill(node_id)
            site.start(node_id)
            releases.upgraded.add(machine.process)
            await site.ready()
            await asyncio.sleep(3)
        await site.admin.alter_cluster({"level": Feature.MARKS_BESIDE_LOG.level})
        await expect(site, [1, 2, 3], 4)
        await site.write(b"new", key=b"other")
        await expect(site, [4], 5)

    with releases.two_releases(Feature.MARKS_BESIDE_LOG.level - 1):
        run(story)
