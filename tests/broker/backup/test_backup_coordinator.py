"""The backup coordinator's rate limit and reports, under virtual time."""

from __future__ import annotations

import asyncio

import pytest

from streambus_broker.backup.coordinator import CHECK_S, SAVE_S
from streambus_broker.backup.format import MANIFESTS
from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.objects.sealing import OWNER
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import BackupCheckRequest
from tests.support.simulated_backups import planned

URL = "s3://bucket/prod"


@pytest.mark.parametrize("throttle_bytes_per_s", [2_000_000, 20_000_000])
def test_a_throttled_backup_runs_at_its_rate(throttle_bytes_per_s: int) -> None:
    """Any throttle once meant one object in three seconds, which is 2.7 MiB/s."""
    cluster, size_bytes = SimulatedCluster(1, brokers=1), 48_000_000

    async def program() -> float:
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t")
            value = cluster.random.randbytes(size_bytes // 48)
            for _ in range(48):
                await producer.send("t", value)
            await admin.start_backup(URL, throttle_bytes_per_s=throttle_bytes_per_s)
            began_s = cluster.now_s
            while (await admin.backup_status()).behind["t"] != 0:
                await asyncio.sleep(0.2)
            return cluster.now_s - began_s

    ideal_s = size_bytes / throttle_bytes_per_s
    assert ideal_s - SAVE_S < cluster.run(program) < ideal_s + 3 * SAVE_S


def test_damage_is_reported_until_the_object_is_whole_again() -> None:
    """The next save once erased the report, and the next check called the backup verified."""
    cluster = SimulatedCluster(1, brokers=1)
    objects = cluster.bucket.objects

    async def program() -> None:
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t")
            await admin.start_backup(URL)
            await producer.send("t", b"first")
            await asyncio.sleep(CHECK_S / 2)
            (name,) = (each for each in objects if each.startswith("data/"))
            whole, objects[name] = objects[name], objects[name][:-1]
            for _ in range(4):
                await asyncio.sleep(CHECK_S * 0.7)
                status = await admin.backup_status()
                assert name in str(status.problem)
                assert status.verified_ms is None
                await producer.send("t", b"later")
            objects[name] = whole
            await asyncio.sleep(2 * CHECK_S)
            status = await admin.backup_status()
            assert status.problem is None
            assert status.verified_ms is not None

    cluster.run(program)


@pytest.mark.parametrize("folder", [OWNER, MANIFESTS])
def test_the_brokers_check_notices_a_bucket_that_loses_objects(folder: str) -> None:
    """A lifecycle rule deletes the oldest object first, while uploads still succeed."""
    cluster = SimulatedCluster(1, brokers=1)
    objects = cluster.bucket.objects

    async def program() -> None:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.start_backup(URL)
            await asyncio.sleep(CHECK_S / 2)
            ends_s, lost = cluster.now_s + CHECK_S, {}
            while cluster.now_s < ends_s:
                for name in [each for each in objects if each.startswith(folder)]:
                    lost[name] = objects.pop(name)
                await asyncio.sleep(0.1)
            assert folder in str((await admin.backup_status()).problem)
            objects.update(lost)
            await asyncio.sleep(CHECK_S)
            assert (await admin.backup_status()).problem is None

    cluster.run(program)


def test_the_brokers_check_compares_every_byte_with_the_log() -> None:
    cluster = SimulatedCluster(1, brokers=1)

    async def program() -> None:
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            for _ in range(8):
                await producer.send("t", cluster.random.randbytes(100_000))
            await admin.start_backup(URL)
        await asyncio.sleep(3 * SAVE_S)
        broker = cluster.machines[1].broker
        assert broker is not None
        place, check = broker.conductor.open_repository(URL), broker.conductor.uploader.check
        [saved] = (await planned(place, NEWEST_MS)).objects
        assert (await check(BackupCheckRequest(1, URL, saved))).compared_bytes == saved.size_bytes
        body = bytearray(await place.read(saved.name))
        body[-1] ^= 1
        wrong = saved._replace(name="wrong", digest=await place.create("wrong", bytes(body)))
        assert "differs from" in str((await check(BackupCheckRequest(1, URL, wrong))).detail)

    cluster.run(program)


def test_the_interval_sets_the_number_of_writes_even_with_a_slow_store():
    cluster = SimulatedCluster(1, brokers=1, backup_interval_ms=60_000)
    cluster.bucket.answers_s = 2

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t")
            await admin.start_backup(URL)
            for _ in range(180):
                await producer.send("t", b"record")
                await asyncio.sleep(1)
            assert (await admin.backup_status()).behind["t"] < 60

    cluster.run(program)
    assert len(cluster.bucket.objects) == 1 + 3 * 3  # the owner; data, manifest and head per round


def test_the_controller_waits_for_a_slow_upload_of_another_broker():
    cluster = SimulatedCluster(1, brokers=2)
    create = cluster.bucket.create

    async def create_slowly(name, data):
        await asyncio.sleep(70 if name.startswith("data/") else 0)
        await create(name, data)

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t", partitions=2, replication_factor=1)
            for partition in range(2):
                await producer.send("t", b"record", partition=partition)
            await admin.start_backup(URL)
            await asyncio.sleep(85)
            assert (await admin.backup_status()).behind["t"] == 0

    cluster.bucket.create = create_slowly
    cluster.run(program)
    assert sum(name.startswith("data/") for name in cluster.bucket.objects) == 2
