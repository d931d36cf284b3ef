"""Listing a queue's jobs, and the counts and warnings that explain its state."""

import asyncio

import pytest

from streambus_broker.network.peers import PeerError
from streambus_client import AsyncProducer, AsyncQueueConsumer
from streambus_client.errors import GroupNotFoundError, InvalidArgumentError, WrongGroupKindError
from streambus_protocol import DELIVER_AT_HEADER, ListJobsRequest
from tests.queues.raw import DAY_MS, REJECT, RELEASE, RENEW, offsets, simulate, simulated

COMPACTED = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}


def client(world, kind, *arguments, **options):
    return kind(world.cluster.address, *arguments, random=world.cluster.random, **options)


def delay(world, delay_ms):
    return [(DELIVER_AT_HEADER, b"%d" % (world.now_ms + delay_ms))]


async def listed(world, state, limit=100, cursor=None, **options):
    jobs = []
    for _ in range(100):
        page = await world.admin.list_jobs(
            world.group, state, limit=limit, cursor=cursor, **options
        )
        assert len(page.jobs) <= limit
        jobs += page.jobs
        if not (cursor := page.next_cursor):
            return jobs
    pytest.fail("the listing does not end")


@simulated()
async def test_each_state_is_listed_with_its_facts_also_after_failover(world):
    member, due_ms = await world.create(), world.now_ms + DAY_MS
    await world.send(6, key=lambda n: b"k%d" % n, due_ms=lambda n: due_ms * (n == 4))
    first, second, *held = await member.fetch(4)
    await member.ack([first], REJECT)
    await member.ack([second], RELEASE, DAY_MS)
    await asyncio.sleep(5)
    await member.ack(held[1:], RENEW)
    before, running = await world.status(), await listed(world, "running", 1)
    facts = [(e.offset, e.member_id, e.running_ms // 1000, e.due_ms) for e in running]
    assert facts == [(2, "m", 5, None), (3, "m", 5, None)]
    assert await world.status() == before
    world.cluster.kill(world.leader())
    retry, delayed = await listed(world, "delayed")
    assert (retry.key, retry.failures, delayed.failures, delayed.due_ms) == (b"k1", 1, 0, due_ms)
    [dead] = await listed(world, "dead")
    assert (dead.key, dead.value, dead.failures, dead.member_id) == (b"k0", b"v", 1, None)
    await world.redrive()
    assert not await listed(world, "dead")


@simulated(brokers=1)
async def test_jobs_that_finish_between_pages_do_not_shift_the_others(world):
    member = await world.create()
    await world.send(2500)
    held = await member.fetch(2500)
    page = await world.admin.list_jobs(world.group, "running", limit=1024)
    await member.ack(held[:1030])
    assert offsets(page.jobs) == list(range(1024))
    assert offsets(await listed(world, "running", 700, page.next_cursor)) == list(range(1030, 2500))


@simulated(brokers=1)
async def test_pages_cross_partitions_and_topics(world):
    await world.admin.create_topic("many", partitions=12)
    await world.admin.create_queue("q", ["many", "jobs"])
    world.group, places = "q", [("jobs", 0), ("many", 2), ("many", 2), ("many", 10)]
    async with client(world, AsyncProducer) as producer:
        for topic, partition in places:
            await producer.send(topic, b"v", partition=partition, headers=delay(world, DAY_MS))
    for limit in (1, 2, 4):
        assert [(e.topic, e.partition) for e in await listed(world, "delayed", limit)] == places
    assert len(await listed(world, "delayed", topic="many")) == 3


@simulated(brokers=1)
async def test_delayed_jobs_behind_a_backlog_are_found_in_bounded_requests(world):
    await world.create()
    wanted, due_ms = [3, 11_500, 11_501, 11_999], world.now_ms + DAY_MS
    await world.send(12_000, due_ms=lambda n: due_ms if n in wanted else 1, value=bytes(950))
    response = await world.ask(1, ListJobsRequest(world.group, "jobs", 0, "delayed", 0, 100))
    assert 3 < response.next_offset < 11_500
    assert offsets(await listed(world, "delayed", 2)) == wanted
    assert (await world.status()).waiting == 1


@simulated(brokers=1, retention_check_ms=1000)
async def test_large_and_compacted_jobs_are_listed_without_their_whole_values(world):
    member = await world.create()
    await world.send(150, key=lambda _: b"k", value=bytes(5000))
    await member.drain(REJECT)
    response = await world.ask(1, ListJobsRequest(world.group, "jobs", 0, "dead", 0, 65_535))
    assert len(response.jobs) == response.next_offset < 150
    sizes = [(len(e.value), e.size_bytes, e.is_truncated) for e in await listed(world, "dead", 200)]
    assert sizes == [(4096, 5001, True)] * 150
    await world.admin.alter_topic("jobs", config=COMPACTED)
    await asyncio.sleep(5)
    await world.restart()
    assert [each.size_bytes for each in await listed(world, "dead")] == [None] * 149 + [5001]


@simulated(brokers=1)
async def test_bad_listings_are_refused(world):
    await world.create()
    for key, values in {
        "state": ("x", []),
        "limit": (0, 10_001),
        "cursor": ("", "jobs:0:-1", 5),
        "topic": ("dead",),
    }.items():
        for value in values:
            with pytest.raises(InvalidArgumentError, match=key):
                await world.admin.list_jobs(world.group, **{"state": "dead", key: value})
    for name, error in (("none", GroupNotFoundError), ("plain", WrongGroupKindError)):
        with pytest.raises(error):
            await world.admin.list_jobs(name, "dead")
    for fields in (("x", 0, 1), ("dead", -1, 1), ("dead", 0, 0)):
        with pytest.raises(PeerError, match="a listing needs"):
            await world.ask(1, ListJobsRequest(world.group, "jobs", 0, *fields))
    for where in (("jobs", -1), ("dead", 0)):
        assert (await world.ask(1, ListJobsRequest(world.group, *where, "dead", 0, 1))).error


@simulated(brokers=1)
async def test_member_reports_its_long_job_without_being_stalled(world):
    await world.create()
    await world.send(1)
    async with client(world, AsyncQueueConsumer, "jobs", group=world.group) as queue:
        [record] = await queue.poll(timeout=10)
        await asyncio.sleep(70)
        [member] = (await world.admin.describe_queue(world.group)).members
        assert (round(member.busy_ms / 1000), member.state) == (70, "reading")
        [job] = await listed(world, "running")
        assert (job.member_id, job.host) == (member.member_id, member.host)
        queue.done(record)
        await asyncio.sleep(5)
        assert (await world.admin.describe_queue(world.group)).members[0].busy_ms == 0


@simulated(brokers=1)
async def test_delay_header_is_honoured_unless_delays_were_turned_off(world):
    await world.admin.alter_topic("jobs", config={"delay_ms_max": None})
    member = await world.create("share")
    for compression in ("none", "zstd"):
        async with client(world, AsyncProducer, compression=compression) as producer:
            await producer.send("jobs", bytes(2000), headers=delay(world, 5000))
    assert not await member.fetch(wait_ms=4000)
    await asyncio.sleep(2)
    assert await member.drain() == [0, 1]
    await world.admin.alter_topic("jobs", config={"delay_ms_max": 0})
    await world.send(1, due_ms=lambda _: world.now_ms + DAY_MS)
    assert await member.drain() == [2]


@simulated(brokers=1)
async def test_jobs_behind_an_open_transaction_are_unfinished(world):
    await world.create()
    async with client(world, AsyncProducer) as producer, producer.transaction() as transaction:
        for _ in range(4):  # more than a transaction buffers
            await transaction.send("jobs", bytes(400_000))
        await asyncio.sleep(1)
        await world.send(50)
        [written] = [each.latest for each in await world.admin.offsets("jobs")]
        [found] = (await world.admin.describe_queue(world.group)).partitions
        assert (found.available, found.blocked, found.behind_transaction) == (0, written, written)
        assert (await world.admin.describe_group(world.group)).lag == written > 50
    await asyncio.sleep(1)
    status = await world.status()
    assert (status.available, status.blocked) == (54, 0)


@pytest.mark.parametrize("is_purged", [True, False])
def test_transaction_markers_are_neither_available_nor_expired(is_purged):
    async def scenario(world):
        await world.create()
        await world.send(2000)
        async with client(world, AsyncProducer) as producer:
            for _ in range(5):
                async with producer.transaction() as transaction:
                    await transaction.send("jobs", b"v")
        await asyncio.sleep(1)
        assert (await world.status()).available == 2005
        if is_purged:
            await world.admin.delete_topic("jobs")
            await world.admin.create_topic("jobs")
        else:
            await world.admin.alter_topic("jobs", config={"retention_ms": 1, "delay_ms_max": 0})
        await asyncio.sleep(8)
        assert (await world.admin.describe_queue(world.group)).expired == 2005

    simulate(scenario, brokers=1, retention_check_ms=1000)


@simulated(brokers=1, retention_check_ms=1000)
async def test_records_compacted_before_the_queue_began_are_not_expired(world):
    await world.send(300, key=lambda n: b"%d" % (n % 3))
    await world.admin.alter_topic("jobs", config=COMPACTED)
    await asyncio.sleep(5)
    assert await (await world.create()).drain() == [297, 298, 299]
    assert (await world.status()).totals.expired == 0


def test_settings_that_cannot_take_effect_are_pointed_out(caplog):
    async def scenario(world):
        await world.admin.create_queue("q", "jobs")
        for name, settings, warning in (
            ("typo", {"attempts_max": 3}, "group 'typo' does not exist"),
            ("plain", {"attempts_max": 3}, "not a queue, and ignores attempts_max"),
            ("plain", {"attempts_max": None, "session_timeout_ms": 9000}, None),
            ("q", {"dead_letter_topic": "typo"}, "topic 'typo' does not exist"),
            ("q", {"dead_letter_topic": "dead"}, None),
        ):
            caplog.clear()
            await world.admin.alter_group_settings(name, settings)
            assert [warning in each for each in caplog.messages] == [True] * bool(warning)
        with pytest.raises(InvalidArgumentError, match="which the queue reads"):
            await world.admin.alter_group_settings("q", {"dead_letter_topic": "jobs"})
        assert (await world.admin.describe_queue("q")).settings["dead_letter_topic"] == "dead"

    simulate(scenario, brokers=1)
