"""Dead letters that the broker writes, and their redrive."""

import asyncio

import pytest

from tests.queues.raw import REJECT, RELEASE, offsets, simulate, simulated
from tests.support.slices import sliced


@simulated()
async def test_letter_has_the_record_and_both_sets_of_headers(world):
    await world.send(1, key=lambda _: b"k")
    member = await world.create(dead_letter_topic="dead", attempts_max=2)
    for _ in range(2):
        await member.ack(await member.fetch(), RELEASE, reason="KeyError: 7")
    [letter] = await world.letters()
    assert (letter.key, letter.value) == (b"k", b"v")
    assert (
        letter.header("streambus.error") == letter.header("__dlq.errors.message") == "KeyError: 7"
    )
    assert (
        letter.header("streambus.attempts") == letter.header("__dlq.errors.delivery.count") == "2"
    )
    assert (await world.status()).totals.dead_lettered == 1


@simulated()
async def test_record_stays_unfinished_until_its_letter_is_written(world):
    await world.send(2, key=lambda _: b"k")
    member = await world.create(dead_letter_topic="dead", order="key")
    await world.admin.delete_topic("dead")
    assert await member.drain(REJECT) == [0]
    member = await world.restart()
    assert not await member.fetch()
    status = await world.status()
    assert (status.start_offset, status.failed) == (0, 1)
    assert "does not exist" in status.problem
    await world.admin.create_topic("dead")
    assert offsets(await member.fetch(wait_ms=5000)) == [1]
    assert len(await world.letters()) == 1
    assert (await world.status()).problem is None


@simulated(brokers=1)
async def test_letters_fit_a_small_topic(world):
    await world.admin.alter_topic("dead", config={"max_message_bytes": 2000})
    await world.send(30)
    await world.send(1, value=world.cluster.random.randbytes(5000))
    await (await world.create(dead_letter_topic="dead")).drain(REJECT)
    letters = await world.letters()
    assert [bool(each.header("streambus.pointer")) for each in letters] == [False] * 30 + [True]


@simulated()
async def test_redrive_returns_each_dead_record_once(world):
    await world.send(3000)
    member = await world.create(dead_letter_topic="dead")
    while jobs := await member.fetch():
        await member.ack([job for job in jobs if job.offset % 500])
        await member.ack([job for job in jobs if not job.offset % 500], REJECT)
    await world.restart()
    assert await world.redrive(dry_run=True) == (6, 0)
    assert await world.redrive() == (6, 0)
    assert await world.redrive() == (0, 0)
    assert (await world.status()).start_offset == 0
    member = await world.restart()
    assert [job[:2] for job in await member.fetch()] == [(each, 1) for each in range(0, 3000, 500)]


@pytest.mark.parametrize("victim", ["leader", "coordinator"])
@pytest.mark.parametrize("after_ms", sliced(ci=range(5, 36, 15), full=range(0, 36, 5)))
def test_letters_are_written_once_if_a_broker_dies(victim, after_ms):
    async def scenario(world):
        await world.send(5)
        member = await world.create(dead_letter_topic="dead")
        await member.ack(await member.fetch(), REJECT)
        await asyncio.sleep(after_ms / 1000)
        await world.restart(getattr(world, victim)())
        found = [each.header("streambus.offset") for each in await world.letters()]
        assert found == list("01234")
        assert (await world.status()).totals.dead_lettered == 5

    simulate(scenario)
