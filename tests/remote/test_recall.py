"""A topic returns from the store to the local disks."""

import asyncio
from random import Random

import pytest

from streambus_broker.network.steps import run_to_completion
from streambus_broker.partitions.delete_records import shorten
from streambus_client import AsyncProducer, TopicPartition
from streambus_client.errors import BrokerError
from streambus_protocol import TierReplicaRequest
from streambus_storage.testing import SimulatedFileSystem
from tests.links.sites import TOPIC
from tests.remote.sites import TieredSite, fill, numbered
from tests.remote.support import TIERED, brokers, logs, start_tiering, until, until_remote
from tests.remote.test_jobs import PASSES_S, has_three_voters, simulated, value
from tests.support.slices import sliced


async def recall(site):
    await site.admin("recall_remote_records", "t")
    await until(lambda: not site.state.remote_logs)


async def problems(site):
    return str((await site.admin("describe_tiering")).problems)


async def move_to_new_replica(site):
    [target, *_] = sorted({1, 2, 3} - set(site.record.replicas))
    await site.admin("reassign", {TopicPartition("t", 0): (target,)})
    await until(lambda: site.record.replicas == (target,) and len(logs(site.cluster, "t")) == 1)


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_all_replicas_get_all_records_despite_kills_and_a_new_disk(seed):
    @simulated(brokers=3, seed=seed)
    async def scenario(site):
        random = Random(seed)
        await site.fill(30)
        await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
        await site.restart(3, SimulatedFileSystem())
        await site.in_sync()
        site.bucket.answers_s, site.bucket.failing = 0.5, 0.1
        await site.admin("recall_remote_records", "t")
        await until(lambda: site.log.local_start_offset < 30)
        for node_id in (site.record.leader, random.randint(1, 3)):
            site.cluster.kill(node_id, power_loss=True)
            site.cluster.start(node_id)
            await site.write(2)
            await site.cluster.ready()
        await until(lambda: not site.state.remote_logs)
        await site.admin("stop_tiering")
        site.bucket.objects.clear()
        await site.in_sync()
        assert {(e.local_start_offset, e.size_bytes) for e in logs(site.cluster, "t")} == {
            (0, len(site.leader.node.store.read(site.log, 0, 1 << 20)))
        }
        await site.check()

    scenario()


@simulated(brokers=3)
async def test_the_store_keeps_its_copy_until_the_last_replica_has_one(site):
    await site.fill(6)
    await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
    follower = min({1, 2, 3} - {site.record.leader})
    disk = site.cluster.machines[follower].broker.node.disk
    disk._measure = lambda _path: (100_000 + 5000, 1_000_000)  # just above the floor
    disk.check(())
    await site.admin("recall_remote_records", "t")
    await asyncio.sleep(3)
    assert "bytes above disk_free_bytes_min" in await problems(site)
    site.cluster.kill(follower)
    await asyncio.sleep(8)
    assert f"broker {follower} is down" in await problems(site)
    with pytest.raises(BrokerError, match="only copy"):
        await site.admin("stop_tiering")
    site.cluster.start(follower)
    await until(lambda: not site.objects(), 3 * PASSES_S)
    assert [each.local_start_offset for each in logs(site.cluster, "t")] == [0, 0, 0]
    await site.check()


@simulated(brokers=3, tier_local_delay_ms=60_000)
async def test_a_follower_with_outdated_metadata_does_not_count_as_a_copy(site):
    """It has all records, but its local retention would delete them after the recall."""
    await site.fill(0)
    await site.write(3)
    await until(lambda: all(e.remote and e.remote.local_epoch < 0 for e in logs(site.cluster, "t")))
    await site.in_sync()
    follower = next(each for each in brokers(site.cluster) if each is not site.leader)
    request = TierReplicaRequest(site.record.leader, site.record.partition_id, False)
    found = await follower.tiering.service.replicas.serve(request)
    assert (found.local_start, found.leader_epoch) == (0, -1)
    await recall(site)


@simulated()
async def test_a_lost_segment_stops_the_recall_and_a_local_limit_cancels_it(site):
    await site.fill(9)
    data = site.bucket.objects.pop(name := min(site.objects("segment")))
    assert (await site.admin("recall_remote_records", "t")).recalled_ids
    await asyncio.sleep(2)
    assert "the recall of t[0] waits" in await problems(site)
    await site.admin("alter_topic", "t", config=TIERED)
    site.bucket.objects[name] = data
    await site.offload(1)
    assert not (await site.admin("describe_tiering")).recalled_ids
    await site.check()


@simulated()
async def test_deleted_records_of_the_first_batch_stay_deleted(site):
    await site.fill(0)
    async with site.client(AsyncProducer) as producer:
        await producer.submit_many("t", [value(each) for each in range(5)])
    site.end = 5
    await site.offload(3)
    shorten(site.leader.node, site.log, 1)
    await site.admin("discard_remote_records", "t", 0, before=2)
    await recall(site)
    await site.restart(1)
    await site.check(2)


@simulated(brokers=3)
async def test_a_late_replica_can_search_expire_and_compact_recalled_records(site):
    await site.fill(0, replication_factor=1)
    now_ms = site.leader.node.clock_ms()
    async with site.client(AsyncProducer, compression="none") as producer:
        for offset, age_ms in enumerate((900, 100, 800, 700, 600, 500, 400, 300)):
            if offset == 3:
                await until_remote(site.cluster, "t", 3)
                await site.admin("alter_topic", "t", config={"local_retention_bytes": -1})
                await move_to_new_replica(site)
            await producer.send("t", value(offset), key=b"k", timestamp_ms=now_ms - age_ms)
    site.end = 8
    await recall(site)
    await site.restart(site.record.leader)
    await site.in_sync()
    search = site.leader.node.store.find_timestamp(site.log, now_ms - 200)
    assert run_to_completion(search).offset == 1
    batch_bytes = site.log.size_bytes // 8
    await site.admin("alter_topic", "t", config={"retention_bytes": 7 * batch_bytes})
    await until(lambda: site.log.earliest_offset)
    await site.check(1)
    compacted = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
    await site.admin("alter_topic", "t", config=compacted)
    await until(lambda: site.log.size_bytes == batch_bytes)
    await site.check(7)


def test_an_aborted_transaction_stays_hidden_on_old_and_new_replicas():
    site = TieredSite(seed=0, brokers=3)

    async def program():
        async with site.connected():
            await start_tiering(site)
            await fill(site)
            await site.admin.recall_remote_records(TOPIC)
            await until(lambda: site.log.remote is None)
            for step in (site.power_cut, site.rebuild):
                await step()
                assert await site.values() == numbered(0, 10)

    site.run(program)
