"""Backups, restores and imports of tiered topics."""

import asyncio
import zlib

import msgpack
import pytest

from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.reader import read_manifests, verify
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster, restore_topics
from streambus_broker.partitions.delete_records import shorten
from streambus_client import AsyncImporter
from streambus_client.errors import ClientError, ImportConflictError
from streambus_protocol import encode_batch
from tests.links.sites import TOPIC
from tests.remote.sites import DISK_FREE_BYTES_MIN, WHERE, fill, numbered, tiered_sites
from tests.remote.support import TIERED, brokers, logs, until, until_remote
from tests.support.simulated_backups import URL, planned


async def saved(site, topics=None):
    await asyncio.sleep(15)
    repository = Repository(URL, site.backups, None)
    return repository, await planned(repository, NEWEST_MS, topics)


async def restore(east, west):
    await restore_cluster(*await saved(east), west.admin, west.importer, lambda _: None)


@tiered_sites()
async def test_a_backup_waits_for_remote_records_and_the_restore_tiers_them_again(east, west):
    await fill(east)
    east.bucket.failing = 1
    await east.admin.start_backup(URL)
    await asyncio.sleep(10)
    assert "simulated bucket failure" in str(await east.admin.backup_status())
    east.bucket.failing = 0
    await restore(east, west)
    await until_remote(west, TOPIC, 12)
    assert await west.values() == numbered(0, 10)


@tiered_sites()
async def test_a_restore_into_a_cluster_without_a_store_starts_at_the_deletion(east, west):
    await fill(east)
    await east.producer.submit_many(TOPIC, numbered(12, 16), partition=0)
    await east.producer.flush()
    await east.offload()
    shorten(east.machines[1].broker.node, east.log, 14)
    await east.admin.start_backup(URL)
    await west.admin.stop_tiering()
    await restore(east, west)
    assert (brokers(west)[0].node.state.tier, west.log.remote) == (None, None)
    assert west.log.earliest_offset == 14
    assert await west.records() == await east.records()
    repository = Repository(URL, east.backups, None)
    assert not (await verify(repository, 1, east.random, lambda _: None)).problems


@tiered_sites(east_brokers=2)
async def test_a_rebuilt_leader_continues_the_backup(east, west):
    await fill(east)
    await east.admin.start_backup(URL)
    _, before = await saved(east, [TOPIC])
    await east.rebuild()
    await asyncio.sleep(5)
    east.bucket.failing = 1
    await east.write(*numbered(10, 12))
    repository, plan = await saved(east, [TOPIC])
    assert set(before.objects) < set(plan.objects)
    await restore_topics(
        repository, plan, west.admin, west.importer, {TOPIC: TOPIC}, lambda _: None
    )
    assert await west.values() == numbered(0, 12)


async def restore_to_full_disk(east, west, importer):
    """Start a restore, and fill the target's disk between the metadata and the records."""
    repository, plan = await saved(east)
    answers = hang(east.backups, "data/")
    task = asyncio.create_task(
        restore_cluster(repository, plan, west.admin, importer, lambda _: None)
    )
    await until(lambda: logs(west, TOPIC))
    west.machines[1].disk.capacity_bytes = DISK_FREE_BYTES_MIN
    await until(brokers(west)[0].node.disk.problem)
    answers.set()
    return task


@tiered_sites()
async def test_a_restore_waits_while_uploads_free_the_disk(east, west):
    await fill(east)
    await east.admin.start_backup(URL)
    disk = west.machines[1].disk
    async with AsyncImporter(west.address, request_timeout_ms=2000, random=west.random) as importer:
        restoring = await restore_to_full_disk(east, west, importer)
        await asyncio.sleep(40)
        assert not restoring.done(), restoring.result()
        disk.capacity_bytes = None
        await restoring
    assert await west.values() == numbered(0, 10)


@tiered_sites()
async def test_a_repeated_import_is_compared_with_remote_records(east, west):
    await east.admin.create_topic(TOPIC, partitions=1, config={**TIERED, "importing": True})
    batches = [
        encode_batch([value], base_offset=2 * index, base_timestamp_ms=1)
        for index, value in enumerate(numbered(0, 10))
    ]
    reached = await east.importer.append(WHERE, b"".join(batches), start=0, end=20, source_epoch=7)
    await until_remote(east, TOPIC, 19)
    assert await east.importer.append(WHERE, b"".join(batches), start=0, end=20) == reached
    with pytest.raises(ImportConflictError):
        await east.importer.append(WHERE, b"".join(batches[1:]), start=0, end=20)
    await east.importer.append(WHERE, start=20, end=20, log_start=6)
    assert await east.values() == numbered(3, 10)


async def assert_others_are_saved(east, west, problem):
    await east.admin.create_topic("plain", partitions=1, replication_factor=1)
    await east.write(b"local", topic="plain")
    await asyncio.sleep(15)
    repository, plan = await saved(east, ["plain"])
    assert plan.exact_ms < plan.time_ms
    assert problem in str(await east.admin.backup_status())
    await restore_topics(
        repository, plan, west.admin, west.importer, {"plain": "plain"}, lambda _: None
    )
    assert await west.values("plain") == [b"local"]


async def restore_copy(east, west):
    """Restore the newest restore point as the topic ``copy``; return the offsets that it lacks."""
    repository, plan = await saved(east, [TOPIC])
    await restore_topics(
        repository, plan, west.admin, west.importer, {TOPIC: "copy"}, lambda _: None
    )
    [part] = plan.parts.values()
    return part.gaps


async def restore_exactly(east, west):
    repository, plan = await saved(east, [TOPIC])
    assert (plan.exact_ms, (await east.admin.backup_status()).problem) == (plan.time_ms, None)
    await restore_topics(
        repository, plan, west.admin, west.importer, {TOPIC: TOPIC}, lambda _: None
    )
    return plan


@tiered_sites(east_brokers=2)
async def test_a_leader_rebuilt_during_an_outage_does_not_stop_restore_points(east, west):
    await fill(east)
    await east.admin.start_backup(URL)
    _, before = await saved(east, [TOPIC])
    east.bucket.failing = 1
    await east.rebuild()
    await east.write(*numbered(10, 12))
    await restore_copy(east, west)
    assert await west.values("copy") == numbered(0, 12)
    east.bucket.failing = 0
    assert set(before.objects) < set((await restore_exactly(east, west)).objects)
    assert await west.values() == numbered(0, 12)


@tiered_sites()
async def test_a_lost_segment_does_not_stop_restore_points(east, west):
    await fill(east)
    del east.bucket.objects[sorted(each for each in east.bucket.objects if "segment" in each)[1]]
    await east.admin.start_backup(URL)
    await assert_others_are_saved(east, west, "is missing")
    await east.admin.discard_remote_records(TOPIC, 0, before=7)
    await restore_exactly(east, west)
    assert await west.values() == await east.values() == numbered(6, 10)


@tiered_sites()
async def test_a_restore_without_a_store_does_not_wait_for_space(east, west):
    await fill(east)
    await east.admin.start_backup(URL)
    await west.admin.stop_tiering()
    restoring = await restore_to_full_disk(east, west, west.importer)
    with pytest.raises(ClientError):
        await asyncio.wait_for(restoring, 200)


def hang(bucket, prefix=""):
    """Make a store silent until the returned event is set."""
    answers, read = asyncio.Event(), bucket.read

    async def wait(name):
        if name.startswith(prefix):
            await answers.wait()
        return await read(name)

    bucket.read = wait
    return answers


@tiered_sites()
async def test_new_records_are_saved_while_the_tier_hangs(east, west):
    await fill(east)
    answers = hang(east.bucket)
    await east.admin.start_backup(URL)
    await east.write(*numbered(10, 12))
    assert await restore_copy(east, west) == ((0, 12),)
    assert await west.values("copy") == numbered(10, 12)
    status = await east.admin.backup_status()
    assert (status.history_records, status.is_exact) == (14, False)
    assert (status.last_ms, status.partial_ms > 0) == (None, True)
    found = await verify(Repository(URL, east.backups, None), 1, east.random, lambda _: None)
    assert (found.problems, found.history_records) == ([], 12)
    assert "has 14 older records left" in str(await east.admin.cluster_health())
    answers.set()
    await restore_exactly(east, west)
    assert await west.values() == numbered(0, 12)
    assert (await east.admin.backup_status()).history_records == 0


@tiered_sites()
async def test_tails_have_a_new_version_and_wait_until_a_rollback_is_impossible(east, west):
    async def versions():
        repository, _ = await saved(east)
        bodies = [await repository.read(each) for each in await east.backups.names("manifests")]
        return {msgpack.unpackb(zlib.decompress(each), strict_map_key=False)[0] for each in bodies}

    state = brokers(east)[0].node.state
    state.cluster = state.cluster._replace(level=7)
    await fill(east)
    east.bucket.failing = 1
    await east.admin.start_backup(URL)
    await east.write(*numbered(10, 12))
    assert await versions() == {1}
    await east.admin.alter_cluster({"level": 8})
    assert await versions() == {1, 3}
    assert await restore_copy(east, west) == ((0, 12),)


@tiered_sites()
async def test_a_restore_has_the_committed_records_on_both_sides_of_a_gap(east, west):
    await fill(east)
    del east.bucket.objects[max(each for each in east.bucket.objects if "segment" in each)]
    await east.admin.start_backup(URL)
    await east.write(*numbered(10, 12))
    repository, plan = await saved(east)
    [(start, stop)] = plan.parts[east.log.partition_id].gaps
    assert 5 < start < stop == 12  # the gap holds the marker of the aborted record
    await restore_cluster(repository, plan, west.admin, west.importer, lambda _: None)
    assert await west.values() == numbered(0, start - 1) + numbered(10, 12)
    await west.offload()
    assert not [each for each in west.bucket.objects.values() if b"aborted" in each]


@tiered_sites(east_brokers=2)
async def test_a_leader_without_the_old_epochs_saves_new_records(east, west):
    await fill(east)
    await east.admin.start_backup(URL)
    _, before = await saved(east, [TOPIC])
    east.backups.failing = 1
    await east.write(*numbered(10, 12))
    await east.offload()
    east.bucket.failing = 1
    await east.rebuild()
    east.backups.failing = 0
    await east.write(*numbered(12, 14))
    await asyncio.sleep(30)
    assert await restore_copy(east, west) == ((12, 14),)
    assert await west.values("copy") == numbered(0, 10) + numbered(12, 14)
    east.bucket.failing = 0
    assert set(before.objects) < set((await restore_exactly(east, west)).objects)
    assert await west.values() == numbered(0, 14)


@tiered_sites()
async def test_an_upload_to_the_tier_does_not_save_the_metadata_again(east, west):
    async def copies():
        repository, _ = await saved(east)
        return [
            x.state async for each, _ in read_manifests(repository) for x in each.moments if x.state
        ]

    await fill(east)
    await east.admin.start_backup(URL)
    before = await copies()
    await east.write(*numbered(10, 12))
    await until_remote(east, TOPIC, 14)
    assert await copies() == before
