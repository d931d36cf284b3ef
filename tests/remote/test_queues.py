"""Queues whose records are only in tiered storage."""

import asyncio
from contextlib import suppress

import pytest
from xxhash import xxh3_64_intdigest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.queues.pages import Page, PageTable
from streambus_client import Admin, AsyncProducer, AsyncQueueConsumer
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, TopicPartition, kafka
from tests.broker.conftest import config_for
from tests.broker.matrices import diagonal
from tests.links.sites import AbortError
from tests.queues.raw import REJECT, RELEASE, offsets, simulate, simulated
from tests.queues.share_client import Member
from tests.queues.test_listing import client, listed
from tests.queues.test_share_requests import fill
from tests.remote.support import (
    SETTINGS,
    TIERED,
    brokers,
    logs,
    start_tiering,
    until_remote,
)
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

tiered = simulated(brokers=1, tier_cache_bytes=1, **SETTINGS)


async def send(world, batches, **options):
    """Write batches of five records, each of which fills a segment."""
    for _ in range(batches):
        await world.send(5, value=bytes(1000), **options)


async def offload(world):
    await start_tiering(world.cluster)
    await world.admin.alter_topic("jobs", config=TIERED)
    await until_remote(world.cluster, "jobs", logs(world.cluster, "jobs")[0].next_offset)


async def restart_without_store(world, fault):
    start = logs(world.cluster, "jobs")[0].local_start_offset
    await world.admin.reset_group("sync", {TopicPartition("jobs", 0): 0})  # syncs the deletion too
    vars(world.cluster.bucket).update(fault)
    member = await world.restart()
    assert logs(world.cluster, "jobs")[0].local_start_offset == start
    return member


async def take(member, count, wait_ms=5000):
    jobs = []
    async with asyncio.timeout(60):
        while len(jobs) < count:
            jobs += await member.fetch(count - len(jobs), wait_ms)
    return jobs


@tiered
async def test_a_queue_drains_fifty_remote_partitions(world):
    await start_tiering(world.cluster)
    await world.admin.create_topic("wide", partitions=50, config=TIERED)
    async with client(world, AsyncProducer) as producer:
        for number in range(50):
            await producer.submit_many("wide", [b"v"] * 3, partition=number)
    for number in range(50):
        await until_remote(world.cluster, "wide", 3, number)
    await world.admin.create_queue("q", "wide")
    seen = []
    async with asyncio.timeout(60), client(world, AsyncQueueConsumer, "wide", group="q") as member:
        while len(seen) < 150:
            seen += [(each.partition, each.offset) for each in await member.poll(timeout=1)]
    assert sorted(seen) == [(number, offset) for number in range(50) for offset in range(3)]


@tiered
async def test_short_fetches_on_a_slow_store_use_no_attempt(world):
    await send(world, 4)
    await offload(world)
    world.cluster.bucket.answers_s = 2
    jobs = await take(await world.create(attempts_max=1), 20, wait_ms=100)
    assert [job[:2] for job in jobs] == [(offset, 1) for offset in range(20)]


@tiered
async def test_an_outage_is_reported_and_keeps_locks_and_records(world):
    await send(world, 8)
    await offload(world)
    member = await world.create(lock_duration_ms=60_000)
    await member.ack(await take(member, 40), RELEASE, 0)
    member = await world.restart()
    held = await take(member, 1)
    world.cluster.bucket.failing = 1
    while jobs := await member.fetch(wait_ms=3000):
        held += jobs
    assert member.errors == [ErrorCode.STORAGE_FAILED]
    await member.ack(held)
    world.cluster.bucket.failing = 0
    jobs = held + await take(member, 40 - len(held))
    assert [job[:2] for job in jobs] == [(offset, 2) for offset in range(40)]
    assert not await member.fetch()
    assert not member.errors


@tiered
async def test_a_corrupt_segment_is_not_skipped(world):
    await send(world, 3)
    await offload(world)
    objects = world.cluster.bucket.objects
    name = sorted(each for each in objects if "segment" in each)[1]
    intact, objects[name] = objects[name], bytes(len(objects[name]))
    member = await world.create()
    await member.ack(await take(member, 5))
    assert not await member.fetch(wait_ms=3000)
    assert member.errors == [ErrorCode.CORRUPT_BATCH]
    objects[name] = intact
    assert offsets(await take(member, 10)) == list(range(5, 15))


@tiered
async def test_delayed_jobs_are_listed_and_keep_their_key_order(world):
    due_ms = world.now_ms + 40_000
    await send(world, 4, key=lambda n: b"%d" % n, due_ms=lambda _: due_ms)
    await world.create(order="key")
    await offload(world)
    member = await world.restart()
    assert offsets(await listed(world, "delayed")) == list(range(20))
    for first in range(0, 20, 5):
        jobs = await take(member, 5)
        assert offsets(jobs) == list(range(first, first + 5))
        assert world.now_ms >= due_ms
        assert not await member.fetch()
        await member.ack(jobs)


@tiered
async def test_a_stored_key_that_becomes_due_during_a_restart_is_delivered(world):
    await send(world, 1)
    await offload(world)
    member = await world.create(order="key")
    await member.ack(await take(member, 5))
    await world.send(2, key=lambda _: b"k", due_ms=lambda _: world.now_ms + 4000)
    await asyncio.sleep(3)
    assert await (await world.restart()).drain() == [5, 6]


@tiered
async def test_dead_letters_listing_and_redrive_read_remote_records(world):
    await send(world, 8)
    member = await world.create(dead_letter_topic="dead")
    await world.admin.delete_topic("dead")
    await member.drain(REJECT)
    await offload(world)
    await world.restart()
    await world.admin.create_topic("dead")
    assert [each.value for each in await world.letters()] == [bytes(1000)] * 40
    await world.restart()
    assert [each.value for each in await listed(world, "dead")] == [bytes(1000)] * 40
    member = await world.restart()
    assert await world.redrive() == (40, 0)
    assert offsets(await take(member, 40)) == list(range(40))


@tiered
async def test_a_batch_that_was_cached_from_the_disk_stays_aborted(world):
    await world.send(1000)  # the queue looks no further ahead, but caches the next batches
    async with client(world, AsyncProducer) as producer:
        with suppress(AbortError):
            async with producer.transaction() as transaction:
                await transaction.send("jobs", b"aborted")
                await transaction._client._flush(None)
                raise AbortError
        await asyncio.sleep(1)
        await producer.send("jobs", b"last")
    member = await world.create()
    await offload(world)
    assert (await take(member, 1001))[-1].value == b"last"


@tiered
async def test_a_queue_starts_at_a_time_in_the_remote_log(world):
    await send(world, 2)
    await asyncio.sleep(30)
    await send(world, 2)
    await offload(world)
    member = await world.create(auto_offset_reset="by_duration:PT20S")
    assert offsets(await take(member, 10)) == list(range(10, 20))


def test_a_kafka_share_group_reads_remote_records(tmp_path):
    (folder := tmp_path / "tier").mkdir()
    config = config_for(tmp_path / "data", kafka_listen="127.0.0.1:0", **SETTINGS)
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address) as admin,
        KafkaClient(broker.kafka_address) as connection,
    ):
        fill(connection)
        admin.start_tiering(str(folder))
        admin.alter_topic("t", config=TIERED)
        wait_until(lambda: not admin.describe_tiering().partitions[0].local_bytes, "the upload")
        found = Member(connection).fetch(4)
        assert found.acquired_records == ((0, 3, 1),)
        assert [each.values for each in kafka.iterate_records(found.records)] == [[bytes(100)] * 4]


@tiered
async def test_locks_on_remote_records_are_reclaimed_from_a_slow_store(world):
    await send(world, 8)
    await offload(world)
    await world.create()
    async with client(world, AsyncQueueConsumer, "jobs", group=world.group) as queue:
        running = await queue.poll(40, timeout=5)
        world.cluster.bucket.answers_s = 1
        other = await world.restart()
        assert offsets(await take(other, 40 - len(running))) == list(range(len(running), 40))
        assert running
        assert (await world.status()).acquired == 40


@diagonal
@pytest.mark.parametrize("fault", [{"failing": 1}, {"answers_s": 10_000}], ids=str)
@pytest.mark.parametrize("order", ["key", "none"])
def test_local_jobs_do_not_wait_for_remote_ones_after_a_restart(order, fault):
    async def scenario(world):
        await send(world, 1, key=lambda n: b"old %d" % n)
        member = await world.create(order=order, dead_letter_topic="dead")
        await offload(world)
        await send(world, 2, key=lambda _: b"later", due_ms=lambda _: world.now_ms + 10**6)
        await until_remote(world.cluster, "jobs", 15)
        await world.admin.alter_topic("jobs", config={"local_retention_bytes": 10**6})
        await asyncio.sleep(3)
        await member.ack(await take(member, 1))  # its key stays in the stored page
        healthy = dict(vars(world.cluster.bucket))
        member = await restart_without_store(world, fault)
        began_s = world.cluster.now_s
        await world.send(3, key=[b"old 4", b"old 0", b"later"].__getitem__)
        expected = [16, 17] if order == "key" else [15, 16, 17]
        jobs = [(await take(member, 1))[0] for _ in expected]
        assert offsets(jobs) == expected
        assert world.cluster.now_s - began_s < 0.5
        await member.ack(jobs)
        vars(world.cluster.bucket).update(healthy)
        member = await world.restart()
        assert [job[:2] for job in await take(member, 4)] == [(at, 1) for at in range(1, 5)]

    simulate(scenario, brokers=1, **SETTINGS)


@tiered
async def test_stored_keys_survive_a_period_without_order(world):
    def send_later(key):
        return world.send(1, key=lambda _: key, due_ms=lambda _: world.now_ms + 20_000)

    await send_later(b"a")
    await offload(world)
    await world.create(order="key")
    for order, key in (("none", b"a"), ("key", b"b")):
        await asyncio.sleep(2)
        await world.configure(order=order)
        await send_later(key)
        await world.status()
    assert offsets(await take(await world.restart(), 2)) == [0, 2]


@tiered
async def test_keys_are_not_stored_while_a_rollback_is_possible(world):
    state = brokers(world.cluster)[0].node.state
    state.cluster = state.cluster._replace(level=7)
    await send(world, 1, key=lambda _: b"key")
    await offload(world)
    await world.create(order="key")
    for level in (7, 8):
        await world.admin.alter_cluster({"level": level})
        await asyncio.sleep(3)
        node = brokers(world.cluster)[0].node
        stored = b"".join(
            node.store.read(log, log.earliest_offset, 1 << 20)
            for (topic, _), log in node.logs.items()
            if topic == COORDINATION_TOPIC
        )
        assert ((xxh3_64_intdigest(b"key") >> 4 | 1).to_bytes(8, "little") in stored) == (
            level == 8
        )


@tiered
async def test_a_local_dead_letter_does_not_wait_for_a_remote_one(world):
    await send(world, 1)
    member = await world.create(dead_letter_topic="dead")
    await world.admin.delete_topic("dead")
    await member.drain(REJECT)
    await offload(world)
    member = await restart_without_store(world, {"answers_s": 10_000})
    await world.admin.create_topic("dead")
    await asyncio.sleep(3)
    await world.send(1, value=b"local")
    await member.drain(REJECT)
    assert [each.value for each in await world.letters()] == [b"local"]


def test_only_a_new_record_rewrites_the_stored_keys():
    table = PageTable()
    table.store_keys()
    for offset, key in enumerate((11, 13)):
        page = table.append(offset, offset + 1, [key])
        [stored] = table.take_dirty()
    assert list(Page.decode(stored).keys) == [11, 13]
    table.remove(page, 0, 1)
    assert table.take_dirty()[0].timers is None
