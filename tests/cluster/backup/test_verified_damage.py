"""The controller acts on the damage that only `backup verify` finds."""

import asyncio

import pytest

from streambus_broker.backup.format import manifest_name
from streambus_broker.backup.guard import DeletionStoppedError
from streambus_broker.backup.reader import verify
from streambus_broker.backup.repository import Repository
from streambus_broker.objects.damage import record_damage
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer
from tests.support.simulated_backups import URL


@pytest.mark.parametrize("keep_ms", [None, 60_000])
def test_verified_damage_stops_deletion_and_is_in_health_until_repaired(keep_ms):
    cluster = SimulatedCluster(1, brokers=1)
    objects, repository = cluster.bucket.objects, Repository(URL, cluster.bucket, None)

    async def story():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            backup = cluster.machines[1].broker.conductor
            await admin.create_topic("t")
            await admin.start_backup(URL, keep_ms=keep_ms)
            while len(data := await cluster.bucket.names("data")) < 4:
                await producer.send("t", b"record")
                await asyncio.sleep(3)
            cases = (data[0], None), (data[0], objects[data[1]]), (manifest_name(1), None)
            for name, content in cases:
                intact = objects.pop(name)
                objects.update({name: content} if content else {})
                found = await verify(repository, 1, cluster.random, lambda _: None)
                assert await record_damage(repository.create, found.damaged) == []
                if content:  # a job that is already deleting
                    await asyncio.sleep(10)
                    with pytest.raises(DeletionStoppedError):
                        await backup._repository.store.delete([data[1]])
                await backup.expire()
                assert name in str((await admin.cluster_health()).problems)
                objects[name] = intact
                await backup.expire()
                assert (await admin.backup_status()).problem is None
                assert await cluster.bucket.names("damage") == []

    cluster.run(story)


def test_the_repository_alone_reveals_a_lost_newest_manifest():
    cluster = SimulatedCluster(1, brokers=1)
    repository = Repository(URL, cluster.bucket, None)

    async def problems():
        return (await verify(repository, 1, cluster.random, lambda _: None)).problems

    @cluster.run
    async def _():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t")
            await admin.start_backup(URL)
            await asyncio.sleep(30)
            await admin.stop_backup()
            await asyncio.sleep(1)
            assert await problems() == []
            lost = (await cluster.bucket.names("manifests"))[-2:]
            for name in reversed(lost):
                del cluster.bucket.objects[name]
                assert f"{name} is missing" in str(await problems())
            await admin.start_backup(URL)
            await asyncio.sleep(8)
            assert await problems() == []


def test_manifests_that_are_written_during_a_verification_are_not_lost():
    cluster = SimulatedCluster(1, brokers=1)
    objects, repository = cluster.bucket.objects, Repository(URL, cluster.bucket, None)

    @cluster.run
    async def _():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t")
            await producer.send("t", b"record")
            await admin.start_backup(URL)
            await asyncio.sleep(20)
            await admin.stop_backup()
        *_, earlier, newest = await cluster.bucket.names("manifests")
        objects[f"{earlier}~"], later = b"left by an editor", {newest: objects.pop(newest)}
        found = await verify(repository, 1, cluster.random, lambda _: objects.update(later))
        assert found.problems == []
