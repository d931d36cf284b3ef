"""Uploads and retention in situations that users of other products have reported."""

import asyncio

from streambus_client import AsyncProducer
from tests.remote.support import TIERED, start_tiering, until, until_remote
from tests.remote.test_jobs import PASSES_S, simulated, value


@simulated(brokers=3)
async def test_a_new_leader_counts_records_in_both_tiers_once(site):
    """apache/kafka#22661."""
    await start_tiering(site.cluster)
    limits = {"local_retention_bytes": 24_000, "retention_bytes": 24_000}
    await site.admin("create_topic", "t", config=limits)
    await site.write(20)
    await until(lambda: site.log.remote and site.log.remote.end_offset > 15)
    await site.restart(site.record.leader)
    await asyncio.sleep(3)
    await site.check()


@simulated(brokers=3)
async def test_an_idle_partition_finishes_the_upload_of_a_killed_leader(site):
    """redpanda-data/redpanda#8959; apache/kafka#14004 and #15817: the segments overlap."""
    await site.fill(1)
    site.bucket.answers_s, before = 0.3, site.objects("segment")
    await site.write(3)
    await until(lambda: site.objects("segment") - before)
    await site.restart(site.record.leader)
    await until_remote(site.cluster, "t", 4)
    await site.check()
    await site.admin("alter_topic", "t", config={"retention_ms": 1})
    await until(lambda: not site.objects())


@simulated()
async def test_pausing_uploads_leaves_no_gap_and_keeps_retention(site):
    """redpanda-data/redpanda#24871, apache/kafka#16765."""
    await site.fill(5)
    for limit, start in ((-1, 0), (5000, 22)):
        config = {"local_retention_bytes": None, "retention_bytes": limit}
        await site.admin("alter_topic", "t", config=config)
        await site.write(10)
        await asyncio.sleep(1)
        await site.admin("alter_topic", "t", config={**TIERED, "retention_bytes": -1})
        await site.offload(2)
        await site.check(start)


@simulated()
async def test_a_recreated_topic_shares_nothing_with_its_predecessor(site):
    """apache/kafka#13947: the topic is deleted during an upload. #14307: partitions are added."""
    await site.fill(5)
    site.bucket.answers_s, folder = 0.3, f"logs/{site.record.partition_id}/"
    await site.write(10)
    await asyncio.sleep(0.6)
    await site.admin("delete_topic", "t")
    site.end = 0
    await site.fill(3)
    await asyncio.sleep(2 * PASSES_S)
    assert not site.objects(folder)
    await site.check()
    await site.admin("alter_topic", "t", partitions=2)
    async with site.client(AsyncProducer) as producer:
        await producer.send("t", value(0), partition=1)
    await until_remote(site.cluster, "t", 1, partition=1)
