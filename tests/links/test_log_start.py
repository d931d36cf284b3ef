"""A mirror follows its source's log start offset, unless a group or queue is behind."""

import asyncio

import pytest

from streambus_broker.partitions.delete_records import shorten
from streambus_client import AsyncConsumer
from tests.links.sites import LINK, TOPIC, create_linked_topic, two_sites
from tests.links.test_following import stopped
from tests.links.test_switching import reverse
from tests.support.slices import full_only


async def purge_unseen(source, mirror, *left):
    """Write, process and delete two records while the mirror is disconnected."""
    await source.disconnect(mirror)
    await source.write(b"x", b"y", *left)
    start = (await source.admin.offsets(TOPIC))[0].latest - len(left)
    await source.commit("app", start)
    for machine in source.machines.values():
        node = machine.broker.node
        if node.replicas[node.logs[TOPIC, 0].partition_id].leading:
            shorten(node, node.logs[TOPIC, 0], start)
    source.heal()
    await asyncio.sleep(20)  # the lost fetch times out
    return start


@pytest.mark.parametrize(
    ("left", "atomic"), [pytest.param([], False, marks=full_only), ([b"left"], True)]
)
def test_purges_block_neither_failover_nor_failback(left, atomic):
    async def story(east, west):
        await east.admin.create_topic(TOPIC, partitions=1)
        await east.write(b"a")
        await east.commit("app", 1)
        await west.admin.create_link(LINK, east.address, atomic=atomic)
        await west.caught_up()
        for source, mirror in (east, west), (west, east):
            start = await purge_unseen(source, mirror, *left)
            (warning,) = (await mirror.caught_up()).warnings
            assert f"deleted offsets {start - 2} to {start - 1}" in warning
            await mirror.admin.promote_link(LINK)
            assert (await mirror.admin.offsets(TOPIC))[0].earliest == start
            assert (await mirror.values(), await mirror.offset("app")) == (left, start)
            assert await reverse(source, mirror) == []

    two_sites(1, 3)(story)()


@two_sites(1, 3)
async def test_group_that_also_reads_the_mirror_stops_it(east, west):
    await create_linked_topic(east, west, b"a")
    await west.commit("app", 0)
    async with AsyncConsumer(west.address, TOPIC, group="app", random=west.random) as consumer:
        assert await consumer.poll(timeout=20)
        await purge_unseen(east, west)
        await stopped(west, "group 'app' has not read them")
    assert await west.values() == [b"a"]


@two_sites()
async def test_queue_on_the_mirror_stops_it(east, west):
    await create_linked_topic(east, west, b"a")
    await west.admin.create_queue("jobs", TOPIC)
    await purge_unseen(east, west)
    await stopped(west, "group 'jobs' has not read them")
