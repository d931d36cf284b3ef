"""Elections, repairs and `streambus recover` with records that are only in the store."""

import asyncio
import hashlib

import msgpack
import pytest

from streambus_broker.recovery.survey import decode_surveys
from streambus_storage.testing import SimulatedFileSystem
from tests.links.sites import TOPIC
from tests.recovery.recoveries import LoneRepair, UncleanElection, node_of
from tests.recovery.support import recover_disks, survivor_on
from tests.recovery.test_matrix import consumer_of, drain
from tests.remote.sites import TieredSite, numbered
from tests.remote.support import URL, start_tiering, until

KEEP_LOCAL = {"local_retention_bytes": 1 << 20}
OLD, NEW = numbered(0, 8), numbered(100, 104)


class OfFiveVoters(UncleanElection):
    brokers = 5  # the metadata survives one lost disk and one stopped broker


async def begin(site):
    await start_tiering(site)
    await site.admin.create_topic(TOPIC, partitions=1)


async def leave_broker_3_behind(recovery, *, diverged):
    """Broker 2 uploads `OLD`, of which broker 3 has one record, and perhaps many others."""
    site = recovery.site
    await begin(site)
    await recovery.prepare()
    await site.write(OLD[0])
    if diverged:
        site.kill(2)
        await site.write(*numbered(50, 62))
        site.kill(3)
        site.start(2)
        await asyncio.sleep(5)
        await site.admin.elect_leaders(unclean=True)
    else:
        await recovery.checkpoint()
    await site.write(*OLD[1:])
    await site.offload()
    await site.admin.alter_topic(TOPIC, config=KEEP_LOCAL)
    await site.write(b"lost")


@pytest.mark.parametrize("winner", ["behind", "diverged", "empty"])
def test_an_unclean_winner_restarts_at_the_remote_end_without_the_store(winner):
    # apache/kafka#14787: the tiers diverged. amazon-mq/rabbitmq-stream-s3#262: uploads stopped.
    recovery = (OfFiveVoters if winner == "empty" else UncleanElection)(tiered=True)
    site = recovery.site

    @site.run
    async def _():
        async with site.connected():
            await leave_broker_3_behind(recovery, diverged=winner == "diverged")
            site.bucket.failing = 1
            if winner == "empty":
                site.machines[3].disk = SimulatedFileSystem()
            await recovery.go_offline()
            await recovery.elect()
        async with site.connected():
            await site.write(*NEW)
            assert node_of(site).state.truncations[site.log.partition_id][-1].offset == len(OLD)
            site.bucket.failing = 0
            await site.offload()
            assert await site.values() == OLD + NEW
            await until(lambda: node_of(site).state.partition(TOPIC, 0).in_sync == (2, 3))


@pytest.mark.parametrize(
    ("survivors", "diverged", "status"),
    [((1, 3), True, "possibly_behind"), ((1,), False, "no_surviving_replica")],
)
def test_recover_keeps_the_remote_records_and_suspends_the_jobs(survivors, diverged, status):
    recovery = UncleanElection(tiered=True)
    site = recovery.site

    @site.run
    async def _():
        async with site.connected():
            await leave_broker_3_behind(recovery, diverged=diverged)
        report = await recover(site, *survivors)
        [partition] = [each for each in report["partitions"] if each["topic"] == TOPIC]
        assert (partition["status"], partition["end_offset"]) == (status, len(OLD))
        assert f"streambus tier start {URL}" in report["next_steps"][-1]
        objects = dict(site.bucket.objects)
        async with site.connected():
            await site.write(*NEW)
            await asyncio.sleep(12)
            assert site.bucket.objects == objects
            assert await site.values() == OLD + NEW
            await site.admin.start_tiering(URL)
            await site.offload()
            assert await site.values() == OLD + NEW


async def recover(site, *survivors):
    for number, machine in site.machines.items():
        if machine.alive:
            site.kill(number)
    disks = (site.machines[each].disk for each in survivors)
    report = recover_disks(*disks, clock_ms=site.simulation.wall_clock_ms)
    for each in survivors:
        site.start(each)
    await asyncio.sleep(3)
    return report


def test_tier_start_rebuilds_a_recovered_pointer_whose_objects_were_deleted():
    site = TieredSite(seed=0)

    @site.run
    async def _():
        async with site.connected():
            await begin(site)
            await site.write(*OLD)
            await site.offload()
            stale = site.log.remote
            site.kill(3)
            await site.write(*numbered(50, 56))
            await site.admin.alter_topic(TOPIC, config={"retention_bytes": 12_000})
            await asyncio.sleep(17)
            assert stale.manifest not in site.bucket.objects
            assert site.log.earliest_offset == 3
        await recover(site, 3)
        async with site.connected():
            assert "offsets 0 to 2 are no longer" in str(await site.admin.start_tiering(URL))
            await site.write(*NEW)
            await site.offload()
            assert await site.values() == OLD[3:] + NEW
            # The former cluster's segments at the same offsets must not return in a rebuild.
            await site.bucket.delete([each for each in site.bucket.objects if "manifest" in each])
            await site.admin.start_tiering(URL)
        site.kill(3)
        site.start(3)
        async with site.connected():
            assert await site.values() == OLD[3:] + NEW


def test_a_survey_of_version_1_keeps_its_fingerprint():
    site = TieredSite(seed=0, brokers=1)

    @site.run
    async def _():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            await site.write(b"a")
        site.kill(1)

    survey = survivor_on(site.machines[1].disk).survey
    old = survey._replace(logs={key: log[:3] for key, log in survey.logs.items()})
    body = msgpack.packb([old])
    [decoded] = decode_surveys(b"streambus-survey 1\n" + hashlib.sha256(body).digest() + body)
    digest = hashlib.sha256(msgpack.packb(old._replace(metadata=b"", coordination={}))).digest()
    assert decoded.fingerprint() == survey.fingerprint() == digest


async def write_to_both_tiers(site):
    await begin(site)
    await site.admin.alter_topic(TOPIC, config=KEEP_LOCAL)
    await site.write(OLD[0], b"at risk", *OLD[1:], *numbered(8, 200))
    await until(lambda: site.log.remote and site.log.remote.end_offset > 190)
    return await site.values()


def test_the_store_fills_the_gap_that_a_repair_leaves_in_the_only_replica():
    recovery = LoneRepair(tiered=True)
    site = recovery.site

    @site.run
    async def _():
        async with site.connected():
            values = await write_to_both_tiers(site)
            await recovery.recover()
            assert await site.values() == values


def test_the_scrubber_repairs_the_only_replica_from_the_store():
    site = TieredSite(seed=0, brokers=1)

    @site.run
    async def _():
        async with site.connected():
            values = await write_to_both_tiers(site)
            node_of(site).store.tree.flush()
            await site.power_cut()
            disk = site.machines[1].disk
            tables = [each for each in disk.files() if each.endswith(".sst")]
            [path] = [each for each in tables if b"at risk" in disk.content(each)]
            disk.flip_bit(path, disk.content(path).index(numbered(100, 101)[0]), 0)
            async with consumer_of(site) as consumer:
                assert await drain(consumer) == values
            assert site.machines[1].broker.scrubber.repaired_count == 1
            assert site.log.local_start_offset == 0
