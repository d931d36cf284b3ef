"""Upload, retention and deletion, in a simulated cluster."""

import asyncio

import pytest

from streambus_broker.controller.commands import NoteLocation, SetRemoteLogs
from streambus_broker.controller.state import ClusterState
from streambus_broker.controller.state_machine import plan
from streambus_broker.errors import RefusedError
from streambus_broker.partitions.delete_records import shorten
from streambus_broker.remote import manifest
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import BrokerError, ClientError
from streambus_storage.testing import SimulatedFileSystem
from tests.remote import sites
from tests.remote.support import (
    TIERED,
    URL,
    brokers,
    logs,
    start_tiering,
    tiered_cluster,
    until,
    until_remote,
)

PASSES_S = 13  # more than two deletion delays


def value(offset):
    return b"%1000d" % offset


def has_three_voters(broker):
    membership = broker.quorum.membership
    return len(membership.voters) == 3 and not membership.outgoing


class Site:
    """A cluster with the topic "t"."""

    def __init__(self, cluster):
        self.cluster, self.bucket, self.end = cluster, cluster.bucket, 0

    def client(self, kind, *arguments, **options):
        return kind(self.cluster.address, *arguments, random=self.cluster.random, **options)

    async def admin(self, method, *arguments, **options):
        async with self.client(AsyncAdmin) as admin:
            return await getattr(admin, method)(*arguments, **options)

    async def write(self, count):
        async with self.client(AsyncProducer, compression="none") as producer:
            for _ in range(count):
                await producer.send("t", value(self.end))
                self.end += 1

    async def fill(self, count=20, **options):
        await start_tiering(self.cluster)
        await self.admin("create_topic", "t", config=TIERED, **options)
        await self.offload(count)

    async def offload(self, count):
        await self.write(count)
        await until_remote(self.cluster, "t", self.end)

    async def check(self, start=0):
        found = []
        async with self.client(AsyncConsumer, "t", start="earliest") as consumer:
            async with asyncio.timeout(30):
                while not found or found[-1][0] < self.end - 1:
                    found += [(each.offset, each.value) for each in await consumer.poll()]
        assert found == [(each, value(each)) for each in range(start, self.end)]

    async def restart(self, node_id, disk=None):
        self.cluster.kill(node_id)
        if disk is not None:
            self.cluster.machines[node_id].disk = disk
        self.cluster.start(node_id)
        await self.cluster.ready()

    async def in_sync(self):
        await until(lambda: len(self.record.proven) == len(self.record.replicas))
        await until(lambda: any(each.leads for each in logs(self.cluster, "t")))

    @property
    def state(self):
        return max((each.node.state for each in brokers(self.cluster)), key=lambda s: s.index)

    @property
    def record(self):
        return self.state.partition("t", 0)

    @property
    def leader(self):
        return self.cluster.machines[self.record.leader].broker

    @property
    def log(self):
        return self.leader.node.logs["t", 0]

    def objects(self, part="logs/"):
        return {name for name in self.bucket.objects if part in name}

    def problems(self):
        return {key for each in brokers(self.cluster) for key in each.tiering.service.problems}


def simulated(brokers=1, **settings):
    def decorate(scenario):
        def test():
            cluster = tiered_cluster(brokers=brokers, **settings)

            async def program():
                await scenario(Site(cluster))
                running = (each.broker for each in cluster.machines.values() if each.broker)
                assert not [job.name for each in running for job in each.jobs.jobs if job.failures]

            cluster.run(program)

        return test

    return decorate


@simulated()
async def test_a_cluster_without_a_store_has_no_jobs(site):
    await site.admin("create_topic", "t", config=TIERED)
    await site.write(10)
    await asyncio.sleep(3)
    assert site.leader.tiering.service is None
    assert site.log.local_start_offset == 0


@simulated()
async def test_a_restart_keeps_the_earliest_offset(site):
    """apache/kafka#14301."""
    await site.fill()
    decoded = ClusterState()
    decoded.load(site.state.encode())
    assert (decoded.tier, decoded.remote_logs) == (site.state.tier, site.state.remote_logs)
    await site.restart(1)
    await asyncio.sleep(PASSES_S)
    assert (site.problems(), len(site.objects("manifest"))) == (set(), 1)
    await site.check()


@simulated(tier_local_delay_ms=10_000, tier_upload_interval_ms=30_000)
async def test_local_deletion_and_partial_segments_wait(site):
    await site.fill(1)
    assert site.cluster.now_s > 10
    await site.write(1)
    await asyncio.sleep(5)
    assert site.log.remote.end_offset == 1
    await until_remote(site.cluster, "t", 2)


@simulated(brokers=3)
async def test_a_replica_that_missed_the_first_upload_leads_with_all_records(site):
    await site.admin("create_topic", "t", config=TIERED)
    await site.write(2)
    late = site.record.replicas[0]
    site.cluster.kill(late)
    await site.write(2)
    await start_tiering(site.cluster)
    await site.offload(20)
    site.bucket.failing = 1
    site.cluster.start(late)
    await site.in_sync()
    await site.admin("elect_leaders")
    assert site.record.leader == late
    site.bucket.failing = 0
    await site.offload(5)
    await site.check()


@simulated(brokers=3)
async def test_a_reassignment_needs_no_store_and_keeps_deleted_records_deleted(site):
    await site.fill(replication_factor=1)
    site.bucket.failing = 1
    shorten(site.leader.node, site.log, 7)
    target = site.record.leader % 3 + 1
    await site.admin("reassign", {TopicPartition("t", 0): [target]})
    await until(lambda: site.record.replicas == (target,))
    site.bucket.failing = 0
    await site.check(7)
    await until(lambda: site.log.remote.start_offset == 7)


@simulated(brokers=3)
async def test_replacing_every_disk_keeps_all_records(site):
    await site.fill()
    for node_id in site.cluster.machines:
        await site.restart(node_id, SimulatedFileSystem())
        await until(lambda: not all(map(has_three_voters, brokers(site.cluster))))  # it is demoted
        await until(lambda: all(map(has_three_voters, brokers(site.cluster))))
        await site.in_sync()
        await site.offload(2)
    await until(lambda: len(site.objects("manifest")) == 1)
    await site.check()


@simulated(brokers=3)
async def test_an_idle_producer_continues_on_a_replica_without_its_batches(site):
    await site.fill(1, replication_factor=1)
    async with site.client(AsyncProducer) as producer:
        await producer.send("t", value(1))
        await until_remote(site.cluster, "t", 2)
        target = site.record.leader % 3 + 1
        await site.admin("reassign", {TopicPartition("t", 0): [target]})
        await until(lambda: site.record.replicas == (target,))
        await producer.send("t", value(2))
    site.end = 3
    await site.check()


@simulated(brokers=3)
async def test_a_throttled_replica_that_local_retention_overtakes_catches_up(site):
    await start_tiering(site.cluster)
    await site.admin("create_topic", "t", replication_factor=1)
    await site.write(20)
    site.leader.node.fetch_sessions.throttle.set_limit(1)
    target = site.record.leader % 3 + 1
    await site.admin("reassign", {TopicPartition("t", 0): [target]})
    await asyncio.sleep(1)
    await site.admin("alter_topic", "t", config=TIERED)
    await until(lambda: site.log.local_start_offset == 20)
    assert site.record.adding
    site.leader.node.fetch_sessions.throttle.set_limit(10**6)
    await until(lambda: site.record.replicas == (target,))
    await site.check()


@simulated()
async def test_retention_by_size_counts_both_tiers_across_manifests(site):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manifest, "SEGMENTS_MAX", 3)
        await site.fill(60)
    for size_bytes in (45_000, 30_000, 10_000):
        await site.admin("alter_topic", "t", config={"retention_bytes": size_bytes})
        await asyncio.sleep(PASSES_S)
        assert size_bytes <= site.log.remote.size_bytes < size_bytes + 4096
        await site.check(site.log.remote.start_offset)
    assert len(site.objects("segment")) <= 5


@simulated()
async def test_retention_by_time_deletes_only_old_segments(site):
    await site.fill(10)
    await asyncio.sleep(20)
    await site.offload(10)
    await site.admin("alter_topic", "t", config={"retention_ms": 15_000})
    await until(lambda: site.log.remote.start_offset == 10)
    await site.check(10)
    await until(lambda: not site.objects())


@pytest.mark.parametrize("limit", [{"retention_ms": 3000}, {"retention_bytes": 0}])
def test_retention_continues_while_uploads_fail(limit):
    """apache/kafka#21049."""

    @simulated(brokers=3)
    async def scenario(site):
        await site.fill(5)
        site.bucket.failing = 1
        await site.write(10)
        await until(lambda: "upload" in site.problems())
        assert site.log.local_start_offset == 5
        await site.admin("alter_topic", "t", config=limit)
        await until(lambda: {each.earliest_offset for each in logs(site.cluster, "t")} == {15})
        await site.admin("alter_topic", "t", config=dict.fromkeys(limit))
        site.bucket.failing = 0
        await site.offload(5)
        await site.check(15)
        await until(lambda: not site.problems())

    scenario()


@simulated()
async def test_failed_uploads_leave_no_objects_and_do_not_count_for_retention(site):
    """apache/kafka#16681."""
    await site.fill(1)
    await site.admin("alter_topic", "t", config={"retention_bytes": 33_000})
    site.bucket.failing = 0.3
    await site.offload(29)
    site.bucket.failing = 0
    site.bucket.objects[min(site.objects("segment")) + "#1"] = b"unfinished"
    await asyncio.sleep(PASSES_S)
    await site.check()
    assert not site.objects("#")
    site.bucket.objects["logs/notes.txt"] = b"foreign"
    before = site.objects()
    await site.admin("delete_topic", "t")
    await asyncio.sleep(4.9)
    assert site.objects() == before
    await until(lambda: site.objects() == {"logs/notes.txt"})


@simulated(brokers=3)
async def test_deletion_continues_through_100_elections(site):
    """Aiven-Open/tiered-storage-for-apache-kafka#596; no controller lasts for the delay."""
    await site.fill()
    old = site.objects()
    shorten(site.leader.node, site.log, 20)
    for number in range(100):
        first, *others = site.record.replicas
        await site.admin("reassign", {TopicPartition("t", 0): [*others, first]})
        await site.admin("elect_leaders")
        await asyncio.sleep(0.2)
        if number % 10 == 0:
            await site.write(1)
            node_id = next(
                e.config.node_id for e in brokers(site.cluster) if e.quorum.is_controller
            )
            machine = site.cluster.machines[node_id]
            server = machine.broker.quorum.server
            await machine.process.start(server.transfer_leadership, node_id % 3 + 1)
    assert not old & site.objects()
    await site.offload(1)
    await site.check(20)


@simulated()
async def test_stale_commits_are_refused(site):
    await site.fill()
    record, remote, claim = site.record, site.log.remote, site.state.tier.claim

    def remove(epoch, before):
        change = "t", 0, record.partition_id, epoch, before, None
        return plan(site.state, SetRemoteLogs(claim, (change,))).remote_logs

    assert remove(record.leader_epoch, remote)
    assert not remove(record.leader_epoch - 1, remote)
    assert not remove(record.leader_epoch, remote._replace(manifest="older"))
    await asyncio.sleep(PASSES_S)
    with pytest.raises(RefusedError, match="took longer"):
        remove(record.leader_epoch, remote)


@simulated()
async def test_a_lost_manifest_keeps_its_segments(site):
    await site.fill()
    segments = site.objects("segment")
    del site.bucket.objects[site.log.remote.manifest]
    await site.write(5)
    await asyncio.sleep(PASSES_S)
    assert site.objects("segment") == segments
    problems = site.leader.tiering.service.problems
    assert "rebuilds a lost manifest" in problems["upload"]
    site.bucket.objects.clear()
    await until(lambda: "mount it" in problems["upload"])


@simulated()
async def test_stop_is_refused_only_while_records_are_only_remote(site):
    await start_tiering(site.cluster)
    await site.admin("create_topic", "t", config={"local_retention_ms": 3_600_000})
    await site.write(20)
    await until(lambda: site.log.remote)
    await site.admin("stop_tiering")
    await site.check()
    await start_tiering(site.cluster)
    await site.admin("alter_topic", "t", config={"local_retention_ms": 0})
    await site.offload(1)
    await site.admin("alter_topic", "t", config={"local_retention_ms": None})
    for call in (("stop_tiering",), ("start_tiering", "s3://bucket/other")):
        with pytest.raises(BrokerError, match="only copy of records"):
            await site.admin(*call)
    await site.write(10)
    await asyncio.sleep(PASSES_S)
    assert site.log.remote.end_offset == 21
    await site.check()
    shorten(site.leader.node, site.log, 21)
    await until(lambda: site.log.remote is None)
    await site.admin("stop_tiering")
    await site.check(21)


@simulated()
async def test_a_failed_start_leaves_no_object(site):
    create = site.bucket.create

    async def deny_claims(name, data):
        if name != "owner":
            raise PermissionError("denied")
        await create(name, data)

    async def overwrite(name, data):
        site.bucket.objects[name] = bytes(data)

    for site.bucket.create, text in ((deny_claims, "denied"), (overwrite, "conditional writes")):
        with pytest.raises(BrokerError, match=text):
            await site.admin("start_tiering", URL)
        assert (site.bucket.objects, site.state.tier) == ({}, None)


@simulated()
async def test_invalid_settings_are_refused(site):
    await site.fill(1)
    await site.admin("create_topic", "compacted", config={"cleanup_policy": "compact"})
    for method, name, config, text in (
        ("create_topic", "u", {**TIERED, "cleanup_policy": "compact,delete"}, "compacted"),
        ("create_topic", "u", {"local_retention_ms": 10**10}, "exceeds retention_ms"),
        ("alter_topic", "t", {"local_retention_bytes": 9, "retention_bytes": 8}, "exceeds"),
        ("alter_topic", "t", {**dict.fromkeys(TIERED), "cleanup_policy": "compact"}, "compacted"),
        ("alter_topic", "compacted", {**TIERED, "cleanup_policy": "delete"}, "compacted"),
    ):
        with pytest.raises(ClientError, match=text):
            await site.admin(method, name, config=config)


@simulated()
async def test_a_formerly_compacted_topic_is_not_uploaded(site):
    await start_tiering(site.cluster)
    await site.admin("create_topic", "t", config={"cleanup_policy": "compact"})
    async with site.client(AsyncProducer, compression="none") as producer:
        for each in range(40):
            await producer.send("t", value(each), key=b"key")
    await until(lambda: site.log.compaction.cleaned_to)
    await site.admin("alter_topic", "t", config={"cleanup_policy": "delete"})
    await site.admin("alter_topic", "t", config=TIERED)
    await until(lambda: "upload" in site.problems())
    assert not site.objects()


@simulated()
async def test_confirmation_passes_from_broker_to_broker(site):
    await start_tiering(site.cluster)
    state = ClusterState(brokers=dict.fromkeys((1, 2)))
    state.tier = site.state.tier._replace(locations=((1, b"a", True), (2, b"b", True)))

    def confirmed_after(*notes):
        for note in notes:
            state.adopt(plan(state, NoteLocation(*note)))
        return [location for _, location, is_confirmed in state.tier.locations if is_confirmed]

    assert confirmed_after((1, b"c"), (2, b"b"), (2, b"d"), (1, b"c")) == [b"c", b"d"]
    assert confirmed_after((1, b"x"), (1, b"x"), (2, b"y"), (1, b"x")) == []


@pytest.mark.parametrize("takes_over", [False, True])
def test_a_copy_deletes_nothing_unless_it_takes_over(takes_over):
    original = Site(tiered_cluster(brokers=1))
    copy = Site(tiered_cluster(brokers=1, beside=original.cluster, bucket=original.bucket))

    async def program():
        await original.fill()
        with pytest.raises(BrokerError, match="another cluster"):
            await copy.admin("start_tiering", URL, take_over=True)
        disk, before = original.cluster.machines[1].disk, original.objects()
        original.cluster.kill(1)
        await copy.restart(1, disk.process_kill())
        await copy.admin("delete_topic", "t")
        await asyncio.sleep(2 * PASSES_S)
        assert (copy.objects(), copy.problems()) == (before, {"owner"})
        with pytest.raises(BrokerError, match="--take-over"):
            await copy.admin("start_tiering", URL)
        if takes_over:
            await copy.admin("start_tiering", URL, take_over=True)
        original.cluster.start(1)
        await original.cluster.ready()
        await until(lambda: (original if takes_over else copy).state.tier.is_suspended)
        await original.write(10)
        await asyncio.sleep(PASSES_S)
        if takes_over:
            assert (original.log.local_start_offset, copy.objects()) == (20, set())
        else:
            await original.check()

    original.cluster.run(program)


def test_a_deletion_during_an_upload_leaves_no_gap_in_the_remote_log():
    site = sites.TieredSite(seed=0, brokers=1)

    @site.run
    async def _():
        async with site.connected():
            await start_tiering(site)
            await sites.fill(site)
            await site.admin.alter_topic(site.log.topic, config={"retention_ms": -1})
            before, read, resume = site.log.remote, site.bucket.read, asyncio.Event()

            async def stalled(name):
                if name == before.manifest:
                    await resume.wait()
                return await read(name)

            site.bucket.read = stalled
            await site.admin.alter_topic(site.log.topic, config={"local_retention_bytes": 1 << 20})
            await site.write(*sites.numbered(0, 4))
            await asyncio.sleep(1)
            shorten(brokers(site)[0].node, site.log, before.end_offset + 1)
            resume.set()
            while site.log.remote == before:
                await asyncio.sleep(0.0001)
            assert site.log.remote.start_offset == before.end_offset + 1
