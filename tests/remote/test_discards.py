"""A replica discards its log only on evidence that the store has those records."""

import asyncio
import json
from contextlib import closing

import pytest

from streambus_broker.tiering.spool import Spool
from streambus_client import AsyncProducer, TopicPartition
from streambus_protocol import encode_batch, read_batch_header
from tests.broker.matrices import diagonal
from tests.remote.support import TIERED, URL, brokers, logs, start_tiering, until, until_remote
from tests.remote.test_jobs import has_three_voters, simulated
from tests.remote.test_last_copy import findings

WHERE = TopicPartition("t", 0)


def spooled(site):
    return [file for each in brokers(site.cluster) for file in Spool(each.node).files()]


async def leave_behind(site):
    """Leave offsets 0 to 5 only in the store and on the stopped broker 3; return the segments."""
    await start_tiering(site.cluster)
    await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
    await site.admin("create_topic", "t", config={"min_insync_replicas": 1})
    await site.admin("reassign", {WHERE: (2, 3)})
    await until(lambda: len(logs(site.cluster, "t")) == 2)
    await site.write(6)
    site.cluster.kill(3)
    await site.admin("alter_topic", "t", config=TIERED)
    await site.offload(0)
    segments = sorted(site.objects("segment"))
    await site.offload(3)
    return segments


async def come_back(site, route):
    if route == "reassigned":
        await site.admin("reassign", {WHERE: (2, 1)})
        await until(lambda: 3 not in site.record.replicas)
    if route == "elected":
        site.cluster.kill(2)
    site.cluster.start(3)
    await asyncio.sleep(8)
    if route == "elected":
        await site.admin("elect_leaders", unclean=True)
    node = site.cluster.machines[3].broker.node
    await until(lambda: site.record.partition_id not in node.store.partition_ids())


@diagonal
@pytest.mark.parametrize("route", ["follower", "elected", "reassigned"])
@pytest.mark.parametrize("fault", ["lost", "corrupt", "lost in an outage"])
def test_an_outdated_replica_uploads_the_last_copy(route, fault):
    @simulated(brokers=3)
    async def scenario(site):
        for name in await leave_behind(site):
            data = site.bucket.objects.pop(name)
            if fault == "corrupt":
                site.bucket.objects[name] = data.replace(b"  ", b"!!", 1)
        site.bucket.failing = int("outage" in fault)
        await come_back(site, route)
        if site.bucket.failing:
            await site.write(1)
            site.cluster.kill(3, power_loss=True)
            site.cluster.start(3)
            await asyncio.sleep(5)
            assert spooled(site)
            assert "tier_failing" in await findings(site)
            site.bucket.failing = 0
        await until(lambda: not spooled(site))
        await site.check()

    scenario()


@simulated(brokers=3)
async def test_an_intact_store_needs_no_spool(site):
    await leave_behind(site)
    await come_back(site, "follower")
    node = site.cluster.machines[3].broker.node
    assert not node.files.exists(Spool(node).path)


@simulated(brokers=3)
async def test_records_that_were_never_committed_do_not_replace_lost_ones(site):
    await start_tiering(site.cluster)
    await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
    await site.admin("create_topic", "t")
    await site.write(3)
    await until(lambda: sum(each[2] for each in site.state.tier.locations) == 3)
    node = site.leader.node
    stored, deposed = node.find_replica("t", 0).stored, node.config.node_id
    site.cluster.isolate(deposed)
    batch = encode_batch([b"never committed"], base_timestamp_ms=node.clock_ms())
    stored.append(read_batch_header(batch), batch)
    node.store.tree.sync()
    site.cluster.kill(deposed)
    site.cluster.heal()
    await site.admin("alter_topic", "t", config=TIERED)
    await site.offload(3)
    await site.admin("reassign", {WHERE: tuple({1, 2, 3} - {deposed})})
    await site.bucket.delete(sorted(site.objects("segment")))
    site.cluster.start(deposed)
    await until(lambda: site.objects("segment"))
    await asyncio.sleep(2)
    assert "offsets 3 to 5 are missing" in str((await site.admin("start_tiering", URL)).problems)
    await site.admin("discard_remote_records", "t", 0, before=6)
    await until(lambda: not spooled(site))


@simulated(brokers=3)
async def test_records_after_an_open_transaction_are_saved_to_a_file(site):
    """The replica does not know the outcome, so it cannot upload them."""
    await site.fill(0)
    await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
    await site.in_sync()
    async with site.client(AsyncProducer) as producer, producer.transaction() as transaction:
        await transaction.send("t", b"in a transaction")
        await transaction._client._flush(None)  # producers hold small transactions back
        await site.write(1)
        await until(lambda: {each.next_offset for each in logs(site.cluster, "t")} == {2})
        site.cluster.kill(3)
    await until_remote(site.cluster, "t", 3)
    await site.bucket.delete(sorted(site.objects("segment")))
    await come_back(site, "follower")
    files = site.cluster.machines[3].broker.node.files
    [name] = files.list_directory("/broker/cut-records/t")
    with closing(files.open_read(f"/broker/cut-records/t/{name}")) as file:
        lines = bytes(file.read(0, file.size())).splitlines()
    assert [json.loads(each)["value"].strip() for each in lines] == ["in a transaction", "0"]
    await asyncio.sleep(5)
    assert "tier_unverified" in await findings(site)
    site.cluster.kill(3)
    site.cluster.start(3)
    await asyncio.sleep(5)
    assert "tier_unverified" in await findings(site)
    site.cluster.machines[3].broker.node.files.unlink(f"/broker/cut-records/t/{name}")
    await asyncio.sleep(5)
    assert "tier_unverified" not in await findings(site)
