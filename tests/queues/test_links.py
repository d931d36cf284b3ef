"""Links copy queues, so that workers continue in the promoted cluster."""

import asyncio

import pytest

from streambus_broker.links.reconciler import _split
from streambus_protocol import (
    CreateQueueRequest,
    LinkQueue,
)
from tests.links.sites import LINK, TOPIC, two_sites
from tests.queues.raw import REJECT, RELEASE, World
from tests.queues.sites import QUEUE, create_queue, first_attempts, send_delayed, work


async def link(east, west, **options):
    await west.admin.create_link(LINK, east.address, **options)
    await asyncio.sleep(6)


async def settings_of(site):
    return (await site.admin.describe_queue(QUEUE)).settings


@two_sites(3, 3)
async def test_promotion_continues_at_the_first_unfinished_job(east, west):
    await create_queue(east, dead_letters="dead", order="key", start="latest")
    await link(east, west)
    await east.write(b"done")
    await work(east)
    due_s = await send_delayed(east, b"delayed", 20)
    await east.write(b"open")
    await east.admin.create_queue(QUEUE, TOPIC, lock_duration_ms=5000)
    await west.admin.promote_link(LINK)
    assert await settings_of(west) == await settings_of(east)
    assert await work(west, REJECT) == first_attempts(b"open")
    assert await work(west, at_s=due_s + 1) == first_attempts(b"delayed")
    assert await west.values("dead") == [b"open"]


@pytest.mark.parametrize("atomic", [False, True])
def test_job_stays_unfinished_until_its_dead_letter_is_copied(atomic):
    async def story(east, west):
        await create_queue(east, dead_letters="dead")
        await east.write(b"done")
        await work(east)
        await link(east, west, atomic=atomic)
        await east.write(b"failed")
        await asyncio.sleep(3)
        async with east.producer.transaction() as transaction:  # the link copies nothing after it
            await transaction.send("dead", b"undecided")
            await transaction._client._flush(None)
            await work(east, REJECT)
            await asyncio.sleep(5)
            assert await east.offset(QUEUE) == 2
            await west.disconnect(east)
        await west.admin.promote_link(LINK, now=True)
        assert await west.values("dead") == []
        assert await work(west) == first_attempts(b"failed")

    two_sites()(story)()


@two_sites()
async def test_redrive_is_copied_but_local_progress_is_kept(east, west):
    await create_queue(east)
    await east.write(b"job")
    await work(east, REJECT)
    await link(east, west)
    assert await work(west) == []
    await east.admin.redrive_queue(QUEUE)
    assert await work(west, at_s=west.now_s + 3) == first_attempts(b"job")
    assert await work(west, at_s=west.now_s + 3) == []


@two_sites()
async def test_reversal_drops_the_state_of_truncated_jobs(east, west):
    await create_queue(east)
    await east.write(b"common")
    await work(east)
    await link(east, west)
    await west.disconnect(east)
    await east.write(b"lost 1")
    await work(east)
    await east.write(b"lost 2")
    await work(east, RELEASE, 500_000)
    await west.admin.promote_link(LINK, now=True)
    await west.write(b"a", b"b", b"c")
    east.heal()
    await east.admin.reverse_link(LINK, west.address)
    await east.caught_up()
    await east.admin.promote_link(LINK)
    assert await work(east) == first_attempts(b"a", b"b", b"c")


@two_sites()
async def test_source_cannot_direct_letters_into_a_local_topic(east, west):
    await west.admin.create_topic("payments")
    await create_queue(east, dead_letters="payments")
    await link(east, west, topics=TOPIC)
    assert await settings_of(west) == await settings_of(east) | {"dead_letter_topic": ""}


@two_sites()
async def test_groups_of_the_other_kind_are_left_alone(east, west):
    await create_queue(east)
    await east.commit("plain", 0)
    await west.admin.create_queue("plain", "local")
    await west.admin.reset_group(QUEUE, {("local", 0): 0})
    await link(east, west)
    await west.until(lambda status: "not a queue" in str(status.problems))
    for name in ("plain", QUEUE):
        assert {one.topic for one in (await west.admin.describe_group(name)).partitions} == {
            "local"
        }
    await west.admin.delete_group(QUEUE)
    await asyncio.sleep(3)
    assert await settings_of(west) == await settings_of(east)


@two_sites()
async def test_share_group_skips_nothing_in_an_added_partition(east, west):
    await east.admin.create_topic(TOPIC, partitions=1)
    await east.write(b"before the group")
    await east.commit("plain", 0)
    await World(east, east.admin).ask(1, CreateQueueRequest(QUEUE, "share", (TOPIC,)))
    await settings_of(east)
    await link(east, west)
    await west.admin.promote_link(LINK)
    await west.admin.alter_topic(TOPIC, partitions=2)
    await west.producer.send(TOPIC, b"job", partition=1)
    await asyncio.sleep(3)
    assert await settings_of(west) == await settings_of(east)
    assert [each.offset for each in (await west.admin.describe_group(QUEUE)).partitions] == [1, 0]


def test_large_queues_are_split_among_requests():
    queues = [LinkQueue(str(n), "queue", {}, tuple(range(n))) for n in (0, 2100, 900, 1)]
    sizes = [[len(each.offsets) for each in part] for part in _split(queues)]
    assert sizes == [[1000], [1000], [100, 900], [1]]
