"""The forced promotion of an atomic link keeps each transaction whole, or drops it."""

import asyncio
import contextlib

import pytest

from streambus_broker.backup.reader import read_planner
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_broker.controller.state import ClusterState
from streambus_client import AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import BrokerError
from tests.links.sites import COMPACTED, LINK, TOPIC, AbortError, Site, send_now, two_sites
from tests.upgrades.releases import two_releases

WHOLE = [b"whole debit", b"whole credit"]


async def link(east, west, **config):
    await east.admin.create_topic(TOPIC, partitions=2, config=config)
    await east.admin.create_topic("plain", partitions=1, config=config)
    await west.admin.create_link(LINK, east.address, atomic=True)
    await west.caught_up()


@contextlib.asynccontextmanager
async def transaction_of(site):
    async with (
        AsyncProducer(site.address, random=site.random) as producer,
        producer.transaction() as transaction,
    ):
        yield transaction


async def transfer(site, name, key=None):
    async with site.producer.transaction() as transaction:
        await transaction.send(TOPIC, name + b" debit", key=key, partition=0)
        await transaction.send(TOPIC, name + b" credit", key=key, partition=1)


@contextlib.asynccontextmanager
async def credits_stalled(site):
    """Keep a transaction open in partition 1, so that the link copies nothing after it."""
    with contextlib.suppress(AbortError):
        async with transaction_of(site) as transaction:
            await transaction.send(TOPIC, b"open", key=b"open", partition=1)
            await transaction._client._flush(None)
            yield
            raise AbortError


async def copy_half(east, west):
    """Leave half of a transaction in the copy, before and after a whole one."""
    async with contextlib.AsyncExitStack() as stack:
        await west.disconnect(east)
        async with transaction_of(east) as half:
            await send_now(half, b"half debit")
            await transfer(east, b"whole")
            east.heal()
            await asyncio.sleep(10)  # the link requests a checkpoint
            await stack.enter_async_context(credits_stalled(east))
            await send_now(half, b"half fee")
            await send_now(half, b"half credit", 1)
        await east.write(b"late", topic="plain")
        await asyncio.sleep(4)
        await west.disconnect(east)
    assert await west.values() == [b"half debit", WHOLE[0], b"half fee", WHOLE[1]]


@two_sites()
async def test_a_partial_transaction_is_dropped_and_saved(east, west):
    await link(east, west)
    await copy_half(east, west)
    await west.power_cut()
    async with AsyncConsumer(west.address, TOPIC, start="earliest", random=west.random) as reader:
        while await reader.poll(timeout=2):
            pass
        orders, plain = (await west.admin.promote_link(LINK, now=True)).topics
        assert await west.values() == WHOLE
        await west.write(b"new")
        assert [each.value for each in await reader.poll(timeout=5)] == [b"new"]
    assert west.saved_values(orders.dropped_files) == [b"half debit", b"half fee"]
    assert (orders.dropped_records, plain.dropped_records) == (2, 0)
    assert await west.values("plain") == [b"late"]
    await west.power_cut()
    state, loaded = west.machines[1].broker.node.state, ClusterState()
    loaded.load(state.encode())
    assert (loaded.topics, loaded.checkpoints) == (state.topics, state.checkpoints)

    east.heal()
    await east.admin.reverse_link(LINK, west.address)
    orders, _ = (await east.caught_up()).topics
    assert east.truncated_values(orders) == [b"half debit", b"half fee", b"half credit"]
    assert await east.values() == await west.values() == [WHOLE[0], b"new", WHOLE[1]]


@two_sites(west_brokers=3)
async def test_an_offline_replica_that_ends_in_the_dropped_range_recovers(east, west):
    await link(east, west)
    await transfer(east, b"whole")
    await west.caught_up()
    async with credits_stalled(east):
        await transfer(east, b"first")
        await asyncio.sleep(2)
        west.kill(3)
        await transfer(east, b"second")
        await asyncio.sleep(6)
        await west.admin.reassign({TopicPartition(TOPIC, 0): (2, 1, 3)})
        await west.admin.elect_leaders()  # an epoch starts in the dropped range
        await east.write(b"plain, at the end of the log")
        await asyncio.sleep(8)
        orders, _ = (await west.admin.promote_link(LINK, now=True)).topics
    assert orders.dropped_records == 3
    west.start(3)
    await asyncio.sleep(8)
    assert not (await west.admin.compare_replicas(TopicPartition(TOPIC, 0), (1, 2, 3)))[1]
    await west.power_cut()
    assert await west.values() == WHOLE


@two_sites()
async def test_a_dropped_record_supersedes_no_other(east, west):
    await link(east, west, **COMPACTED)
    await transfer(east, b"whole", b"k")
    await west.caught_up()
    async with credits_stalled(east):
        await transfer(east, b"half", b"k")
        await asyncio.sleep(5)
        assert WHOLE[0] not in await east.values()
        await west.admin.promote_link(LINK, now=True)
    assert await west.values() == WHOLE


@two_sites()
async def test_transactions_are_recognized_after_the_source_has_compacted_them(east, west):
    await link(east, west, **COMPACTED)
    await west.disconnect(east)
    async with credits_stalled(east):
        await transfer(east, b"half", b"k")
        await east.write(b"old", b"new", topic="plain")
        await asyncio.sleep(3)
        east.heal()
        await asyncio.sleep(20)
        assert await west.values() == [b"half debit"]
        await west.admin.promote_link(LINK, now=True)
    assert (await west.values(), await west.values("plain")) == ([], [b"new"])


@two_sites()
async def test_a_topic_that_is_newer_than_the_checkpoint_is_rolled_back(east, west):
    await link(east, west)
    async with credits_stalled(east):
        await east.admin.create_topic("new", partitions=1)
        await east.write(b"plain", topic="new")
        async with east.producer.transaction() as transaction:
            await transaction.send("new", b"debit")
            await transaction.send(TOPIC, b"credit", partition=1)
        await asyncio.sleep(5)
        assert await west.values("new") == [b"plain", b"debit"]
        await west.admin.promote_link(LINK, now=True)
    assert await west.values("new") == [b"plain"]


@two_sites()
async def test_a_planned_promotion_drops_nothing(east, west):
    await link(east, west)
    await transfer(east, b"whole")
    await west.admin.promote_link(LINK)
    assert await west.values() == WHOLE


@two_sites()
async def test_the_option_can_be_turned_off_without_the_source(east, west):
    await link(east, west)
    await copy_half(east, west)
    await west.admin.alter_link(LINK, atomic=False)
    assert not (await west.admin.promote_link(LINK, now=True)).atomic
    assert b"half debit" in await west.values()


@two_sites()
async def test_without_a_checkpoint_nothing_is_dropped_or_promised(east, west):
    await east.admin.create_topic(TOPIC, partitions=2)
    async with credits_stalled(east):
        await transfer(east, b"half")
        await west.admin.create_link(LINK, east.address, atomic=True)
        await asyncio.sleep(5)
        status = await west.admin.promote_link(LINK, now=True)
    assert (status.checkpoint_age_ms, status.topics[0].atomic) == (None, False)
    assert await west.values() == [b"half debit"]


@two_sites()
async def test_a_deleted_topic_does_not_hold_the_checkpoint_back(east, west):
    await link(east, west)
    await east.admin.delete_topic("plain")
    await transfer(east, b"whole")
    await asyncio.sleep(6)
    status = await west.admin.promote_link(LINK, now=True)
    assert [each.atomic for each in status.topics] == [True, False]
    assert await west.values() == WHOLE


def test_a_cluster_of_an_earlier_level_refuses_the_option():
    @two_sites()
    async def story(east, west):
        with pytest.raises(BrokerError, match="level 4"):
            await link(east, west)
        assert await west.admin.list_links() == []

    with two_releases(3):
        story()


def three_sites(story):
    def test():
        east = Site(0, brokers=1)
        west, third = Site(brokers=1, beside=east), Site(brokers=1, beside=east)

        async def program():
            async with east.connected(), west.connected(), third.connected():
                await link(east, west)
                await story(east, west, third)

        east.run(program, limit_s=600)

    return test


@three_sites
async def test_a_backup_does_not_restore_dropped_records(east, west, third):
    url = "s3://bucket/west"
    await west.admin.start_backup(url)
    await copy_half(east, west)
    await asyncio.sleep(12)
    await west.admin.promote_link(LINK, now=True)
    await asyncio.sleep(25)
    repository = Repository(url, west.bucket, None)
    plan = (await read_planner(repository, (await west.admin.backup_status()).last_ms)).plan()
    await restore_cluster(repository, plan, third.admin, third.importer, lambda _: None)
    assert await third.values() == WHOLE


@three_sites
async def test_a_copy_of_dropped_records_stops(east, west, third):
    await third.admin.create_link(LINK, west.address)
    await copy_half(east, west)
    await west.admin.promote_link(LINK, now=True)
    status = await third.until(lambda status: status.topics[0].state == "stopped")
    assert status.topics[1].state == "following"
    await third.admin.delete_topic(TOPIC)
    await third.caught_up()
    assert await third.values() == WHOLE
