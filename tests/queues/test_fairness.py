"""No record, key or request keeps a queue from serving the others."""

import asyncio

import pytest

from streambus_broker.network.peers import PeerError
from streambus_protocol import ErrorCode
from tests.queues.raw import RELEASE, RENEW, offsets, simulated


@simulated(brokers=1)
async def test_rare_key_is_served_in_turn_while_other_keys_have_a_backlog(world):
    await world.send(3000, key=lambda number: b"rare" if number == 200 else b"%d" % (number % 50))
    member, seen = await world.create(order="key"), []
    while len(seen) < 300:
        await member.ack(jobs := await member.fetch(25))
        seen += offsets(jobs)
    assert seen == list(range(300))


@simulated(brokers=1)
async def test_retry_does_not_wait_for_the_backlog_of_other_keys(world):
    await world.send(20_000, key=lambda number: b"%d" % (number % 500))
    member = await world.create(order="key")
    held = await member.fetch(1)
    for _ in range(4):
        await member.ack(await member.fetch())
    await member.ack(held, RELEASE, 0)
    seen = []
    while len(seen) < 3000:
        await member.ack(jobs := await member.fetch(100))
        seen += offsets(jobs)
    assert 0 in seen


@simulated(brokers=1)
async def test_new_records_pass_those_that_a_member_gets_one_at_a_time(world):
    await world.send(10)
    member = await world.create(attempts_max=5)  # a last attempt would run alone
    for _ in range(2):
        await member.fetch(wait_ms=1000)
        member.link.close()
        member = await world.member()
    assert offsets(await member.fetch(wait_ms=1000)) == [0]
    fetching = asyncio.create_task(member.fetch(5, wait_ms=500))
    await asyncio.sleep(0.1)
    await world.send(1)
    assert offsets(await fetching) == [10]


@simulated(brokers=1, retention_check_ms=1000)
async def test_key_moves_quickly_past_its_compacted_records(world):
    await world.send(300, key=lambda _: b"k")
    await world.create(order="key")
    await world.admin.alter_topic(
        "jobs", config={"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
    )
    await asyncio.sleep(30)
    cache = world.cluster.machines[1].broker.queues.service._context.cache
    for batch in cache._sizes:  # as the reads of other queues would
        batch.reader.evict(batch)
    assert offsets(await (await world.member()).fetch(wait_ms=10_000)) == [299]
    assert (await world.status()).totals.expired == 299


@simulated(brokers=1)
async def test_request_cannot_renew_the_same_locks_without_limit(world):
    await world.send(2000)
    member = await world.create()
    jobs = await member.fetch()
    with pytest.raises(PeerError) as caught:
        await member.ack(jobs * 100, RENEW)
    assert caught.value.code == ErrorCode.INVALID_REQUEST
    await member.ack(jobs * 2, RENEW)


@simulated(brokers=1)
async def test_due_records_do_not_keep_later_delays_unread(world):
    await world.send(3001, due_ms=lambda number: world.now_ms + (2000 if number else 60_000))
    await world.create()
    await asyncio.sleep(4)
    await world.send(10, due_ms=lambda _: world.now_ms + 30_000)
    assert (await world.status()).waiting == 11


@simulated(brokers=1)
async def test_lock_lasts_while_its_renewal_is_unread_but_not_forever(world):
    await world.send(1)
    member = await world.create(lock_duration_ms=5000)
    jobs = await member.fetch()
    (connection,) = world.cluster.machines[1].broker.queues.service._sessions
    connection.pause_for(20_000)
    await member.ack(jobs, RENEW)
    await asyncio.sleep(5.1)
    assert (await world.status()).acquired == 0
    assert await member.fetch(wait_ms=5000)
    connection.hold_requests()
    await asyncio.sleep(126)
    assert (await world.status()).acquired == 0
