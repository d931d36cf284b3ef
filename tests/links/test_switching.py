"""Promotion and reversal of a link."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from streambus_broker.config.topics import MOVED_TO
from streambus_broker.controller.state import ClusterState
from streambus_broker.coordinators.entries import OffsetUpdate
from streambus_broker.coordinators.txn.state import store_pending_offsets
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import BrokerError, RequestTimedOutError
from streambus_protocol import TransactionMarker
from tests.links.sites import COMPACTED, LINK, TOPIC, Site, create_linked_topic, send_now, two_sites


async def reverse(old: Site, new: Site) -> list[bytes]:
    """Reverse the link; give the records that were cut, as a power cut leaves them."""
    old.heal()
    await old.admin.reverse_link(LINK, new.address)
    await old.caught_up()
    await old.power_cut()
    [topic] = (await old.caught_up()).topics
    assert await old.records() == await new.records()
    return old.truncated_values(topic)


@two_sites()
async def test_repeated_failover_and_failback_loses_nothing(east: Site, west: Site) -> None:
    await create_linked_topic(east, west)
    for count, (old, new) in enumerate([(east, west), (west, east)] * 2, 1):
        await old.write(b"%d" % count)
        await old.commit("billing", count)
        await new.admin.promote_link(LINK)
        await new.power_cut()
        assert await new.offset("billing") == count
        with pytest.raises(BrokerError, match=f"write to the cluster at {new.address}"):
            await old.write(b"late")
        with pytest.raises(BrokerError, match="promoted here"):
            await new.admin.reverse_link(LINK, old.address, topics="*")
        assert await reverse(old, new) == []
    assert await east.values() == [b"1", b"2", b"3", b"4"]


@two_sites()
async def test_a_promotion_waits_for_open_transactions(east: Site, west: Site) -> None:
    await create_linked_topic(east, west)
    async with east.producer.transaction() as transaction:
        await send_now(transaction, b"a")
        with pytest.raises(RequestTimedOutError):
            await west.admin.promote_link(LINK, timeout=3)
        await west.power_cut()
    await west.until(lambda link: link.state == "promoted")
    assert await west.values() == [b"a"]


@two_sites()
async def test_a_promotion_takes_the_newest_topic_along(east: Site, west: Site) -> None:
    await create_linked_topic(east, west)
    await east.admin.create_topic("new")
    await east.write(b"a", topic="new")
    await west.admin.promote_link(LINK)
    assert await west.values("new") == [b"a"]


@two_sites()
async def test_a_lagging_promotion_leaves_the_source_open(east: Site, west: Site) -> None:
    await create_linked_topic(east, west)
    async with east.producer.transaction() as transaction:
        await send_now(transaction, b"a")
        await asyncio.sleep(11)
        with pytest.raises(RequestTimedOutError, match="not caught up"):
            await west.admin.promote_link(LINK, timeout=2)
        await west.admin.cancel_promotion(LINK)
    assert (await west.caught_up()).state == "following"
    await east.write(b"b")


@two_sites(3)
async def test_reversal_truncates_replicas_and_saves_tail(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await east.disconnect(west)
    await east.write(b"x", b"y", b"z")
    await east.commit("only-east", 4)
    with pytest.raises(BrokerError, match="--now"):
        await west.admin.promote_link(LINK)
    await west.admin.promote_link(LINK, now=True)
    await west.write(b"b")
    east.kill(3)
    assert await reverse(east, west) == [b"x", b"y", b"z"]
    assert await east.offset("only-east") == 1
    for machine in east.machines.values():
        assert machine.broker is not None
        state, loaded = machine.broker.node.state, ClusterState()
        assert machine.broker.node.logs[TOPIC, 0].next_offset == 2
        loaded.load(state.encode())
        assert (loaded.links, loaded.topics) == (state.links, state.topics)


@two_sites()
async def test_a_reversal_waits_for_groups_that_read_the_tail(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"x")
    await west.write(b"b")
    async with AsyncConsumer(
        east.address, TOPIC, group="g", start="earliest", random=east.random
    ) as consumer:
        assert len(await consumer.poll(timeout=10)) == 2
        await consumer.commit()
        await east.admin.reverse_link(LINK, west.address)
        await east.until(lambda link: "stop the consumers of group 'g'" in (link.problem or ""))
    await east.caught_up()
    assert await east.offset("g") == 1


@two_sites()
async def test_a_reversal_splits_no_transaction(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    async with east.aborted(b"aborted"):
        await asyncio.sleep(1)
    async with (
        AsyncProducer(east.address, acks="all", random=east.random) as other,
        other.transaction() as second,
    ):
        async with east.producer.transaction() as first:
            await send_now(first, b"first")
            await send_now(second, b"second")
        await asyncio.sleep(2)  # the copy ends between the first one's record and its marker
        await west.admin.promote_link(LINK, now=True)
    await west.write(b"b")
    assert await reverse(east, west) == [b"second"]
    assert await east.values() == [b"a", b"first", b"b"]
    assert east.transactions_in_log() == set()


@two_sites()
async def test_a_reversal_brings_compacted_records_back(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"common", **COMPACTED)
    await east.write(b"last", key=b"other")
    await west.caught_up()
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"supersedes it")
    await asyncio.sleep(3)
    assert await reverse(east, west) == [b"supersedes it"]
    assert await east.values() == [b"common", b"last"]


@two_sites()
async def test_a_late_reversal_begins_where_the_new_source_does(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK)
    await west.write(b"b")
    await west.admin.alter_topic(TOPIC, config={"retention_ms": 0})
    await asyncio.sleep(2)
    await west.admin.alter_topic(TOPIC, config={"retention_ms": -1})
    await west.write(b"c")
    assert await reverse(east, west) == []
    assert await east.values() == [b"c"]


@two_sites()
async def test_a_promotion_refuses_a_source_that_is_being_filled(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, importing=True, imported_from="kafka")
    with pytest.raises(BrokerError, match="a migration or a restore"):
        await west.admin.promote_link(LINK)


@two_sites()
async def test_a_promotion_during_a_reversal_hides_nothing(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"common", **COMPACTED)
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"x", key=b"other")
    await asyncio.sleep(2)
    async with AsyncConsumer(
        east.address, TOPIC, group="g", start="earliest", random=east.random
    ) as consumer:
        await consumer.poll(timeout=10)
        await consumer.commit()
        await east.admin.reverse_link(LINK, west.address)
        await east.until(lambda link: link.topics[0].cut_records)
        await east.disconnect(west)
    [topic] = (await east.admin.promote_link(LINK, now=True)).topics
    named = (topic.problem or "").partition("see ")[2]
    assert east.truncated_values(replace(topic, cut_files=(named,))) == [b"common"]
    assert await east.offset("g") == 0


@two_sites()
async def test_a_source_is_promoted_to_one_cluster_only(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    closed = {"importing": True, "imported_from": f"{MOVED_TO}north:9092 (id 7)"}
    await east.admin.alter_topic(TOPIC, config=closed)
    await west.until(lambda link: "moved to north" in (link.problem or ""))
    with pytest.raises(BrokerError, match="moved to north"):
        await west.admin.promote_link(LINK)


@two_sites()
async def test_a_promotion_waits_for_offsets_in_transactions(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await east.commit("g", 0)
    broker = east.machines[1].broker
    assert broker is not None
    coordinator = broker.coordinators.for_group("g")
    held = OffsetUpdate(broker.node.logs[TOPIC, 0].partition_id, TOPIC, 0, 1, -1, "")
    coordinator.store(store_pending_offsets(coordinator.shard.transactions, "g", 5, 0, [held]))
    with pytest.raises(RequestTimedOutError, match="still hold offsets"):
        await west.admin.promote_link(LINK, timeout=4)
    coordinator.transactor.apply_marker(TransactionMarker(0, 5, 0, True, True))
    await west.admin.promote_link(LINK)
    assert await west.offset("g") == 1


@two_sites()
async def test_a_reversal_names_the_topics_that_it_leaves(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK, now=True)
    for site, name in ((east, "both"), (west, "both"), (east, "east")):
        await site.admin.create_topic(name)
    await east.admin.reverse_link(LINK, west.address)
    expected = ["conflict", "local", "following"]
    await east.until(lambda link: [each.state for each in link.topics] == expected)
    await east.admin.delete_topic("both")
    await east.admin.promote_link(LINK)
    with pytest.raises(BrokerError, match="was closed since"):
        await west.admin.promote_link(LINK, now=True)


def test_of_two_simultaneous_promotions_one_succeeds() -> None:
    east = Site(0, brokers=1)
    west, north = Site(brokers=1, beside=east), Site(brokers=3, beside=east)

    async def program() -> list[str]:
        async with east.connected(), west.connected(), north.connected():
            await create_linked_topic(east, west, b"a")
            await north.admin.create_link(LINK, east.address)
            await north.caught_up()
            [copy] = (await north.admin.describe_topic(TOPIC)).partitions
            controller = (await north.admin.describe_cluster()).controller
            idle = min(north.machines.keys() - {copy.leader, controller})
            # The north's controller lists an open source, then waits for this broker's progress.
            north.pause(idle)
            address = north.address.split(",")[controller - 1]
            async with AsyncAdmin(address, random=east.random) as admin:
                slower = asyncio.create_task(admin.promote_link(LINK, timeout=10))
                await asyncio.sleep(0.1)
                await west.admin.promote_link(LINK)
                north.resume(idle)
                await asyncio.gather(slower, return_exceptions=True)
            return sorted([(await site.admin.link_status(LINK)).state for site in (north, west)])

    assert east.run(program, limit_s=600) == ["draining", "promoted"]


@two_sites()
async def test_a_link_stays_until_its_reversal_has_set_groups_back(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"x")
    async with AsyncConsumer(
        east.address, TOPIC, group="g", start="earliest", random=east.random
    ) as consumer:
        await consumer.poll(timeout=10)
        await consumer.commit()
        await east.admin.reverse_link(LINK, west.address)
        await east.until(lambda link: link.topics[0].cut_records)
        with pytest.raises(BrokerError, match="groups would skip"):
            await east.admin.delete_link(LINK)
