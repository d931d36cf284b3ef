"""A new backup reports its progress through the records on the brokers' disks."""

import asyncio

import pytest

from streambus_broker.backup.backlog import Progress, wants_tails
from streambus_broker.backup.format import Manifest, PartitionOffsets, RestorePoint, tail_of
from streambus_broker.backup.ledger import BackupState
from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_topics
from streambus_broker.commands.backup import show_status
from streambus_broker.commands.output import Output
from streambus_broker.http.metrics.backup import backup_metrics
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL, planned


def test_status_counts_down_the_local_backlog_before_the_first_restore_point(capsys):
    cluster, left = SimulatedCluster(1, brokers=1), []

    async def story():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t")
            for _ in range(4):
                await producer.send("t", cluster.random.randbytes(4000))
            await admin.start_backup(URL, throttle_bytes_per_s=1000)
            while (status := await admin.backup_status()).last_ms is None:
                left.append(status.behind["t"])
                show_status(status, Output.table)
                await asyncio.sleep(0.5)

    cluster.run(story)
    assert list(dict.fromkeys(filter(None, left))) == [4, 3, 2, 1]
    assert "3 records behind" in capsys.readouterr().out


def test_new_records_are_restorable_before_a_long_local_backlog():
    site = Site(0, brokers=1)
    repository = Repository(URL, site.bucket, None)
    old = [site.random.randbytes(1000) for _ in range(70)]

    def ages():
        names = (each.name for each in backup_metrics(site.machines[1].broker))
        return {each.removeprefix("streambus_backup_") for each in names if "_age_" in each}

    async def restored(name):
        plan = await planned(repository, NEWEST_MS, [TOPIC])
        names = {TOPIC: name}
        await restore_topics(repository, plan, site.admin, site.importer, names, lambda _: None)
        values = await site.values(name)
        await site.admin.delete_topic(name)  # it would be another backlog
        return values

    @site.run
    async def _():
        async with site.connected():
            await site.admin.create_topic(TOPIC, partitions=1)
            for each in old:
                await site.write(each)
            await site.admin.start_backup(URL, throttle_bytes_per_s=1000)
            await asyncio.sleep(10)
            await site.write(b"new")
            await asyncio.sleep(20)
            status = await site.admin.backup_status()
            assert (status.is_exact, status.history_records > 30) == (False, True)
            assert (status.first_ms, status.last_ms, status.partial_ms > 0) == (None, None, True)
            *copied, last = await restored("early")
            assert (copied, last) == (old[:40][: len(copied)], b"new")
            await site.machines[1].broker.conductor.check()
            assert ages() == {"partial_age_seconds"}
            site.bucket.failing = 1
            await site.write(b"in an outage")
            await asyncio.sleep(5)
            site.bucket.failing = 0
            await asyncio.sleep(12)
            assert (await restored("resumed"))[-2:] == [b"new", b"in an outage"]
            await site.admin.start_backup(URL)
            await asyncio.sleep(10)
            status = await site.admin.backup_status()
            assert (status.is_exact, status.history_records) == (True, 0)
            assert (status.last_ms, status.partial_ms) == (status.exact_ms, None)
            assert await restored("whole") == [*old, b"new", b"in an outage"]
            assert ages() - {"verified_age_seconds"} == {"age_seconds", "exact_age_seconds"}


@pytest.mark.parametrize(("level", "policy"), [(7, "delete"), (8, "compact")])
def test_a_long_backlog_that_new_records_must_not_pass_is_in_health(level, policy):
    cluster = SimulatedCluster(1, brokers=1)

    @cluster.run
    async def _():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t", config={"cleanup_policy": policy})
            state = cluster.machines[1].broker.node.state
            state.cluster = state.cluster._replace(level=level)
            for number in range(70):
                await producer.send("t", cluster.random.randbytes(1000), key=str(number))
            await admin.start_backup(URL, throttle_bytes_per_s=1000)
            await asyncio.sleep(10)
            await producer.send("t", b"", key="new")
            await asyncio.sleep(20)
            status = await admin.backup_status()
            assert (status.last_ms, status.partial_ms) == (None, None)
            assert status.history_records == status.behind["t"] - 1
            assert "older records left" in str(await admin.cluster_health())


def test_a_restore_point_stays_partial_when_its_tail_is_saved_again():
    ledger = BackupState()
    ends = {1: PartitionOffsets(0, 0, 5), tail_of(1): PartitionOffsets(0, 0, 90)}
    ledger.take(Manifest(0, b"", (), (), (RestorePoint(7, ends, b"", is_exact=False),), None), b"")
    ledger.take(Manifest(1, b"", (tail_of(1),), (), (), None), b"")
    assert ledger.reported_times() == (-1, -1, -1, 7)


def test_new_records_do_not_go_first_if_the_backlog_would_never_end():
    assert not wants_tails(Progress(copied=20, appended=10, left=1000), has_tails=False)
    assert wants_tails(Progress(copied=20, appended=10, left=1000), has_tails=True)
    assert not wants_tails(Progress(copied=10, appended=10, left=1000), has_tails=True)
