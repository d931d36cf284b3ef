"""After each of these faults the backup goes on, and restores the records that the cluster has."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.backup.coordinator import CHECK_S
from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.restore import restore_records
from streambus_broker.backup.topics import restore_cluster, restore_topics, without_retention
from streambus_broker.testing import SimulatedBucket
from streambus_client import TopicPartition
from streambus_client.errors import BrokerError
from tests.links.sites import COMPACTED, LINK, TOPIC, Site, create_linked_topic
from tests.support.simulated_backups import URL, clock_ms, planned

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

LOSS_S_MAX = 10


def restores(
    *values: bytes, brokers: int = 3
) -> Callable[[Callable[[Site, Site], Awaitable[None]]], Callable[[], None]]:
    """Make a test of a scenario for a cluster with a backup, and a neighbour without one.

    The cluster is lost ten seconds after the scenario. The restored topic must have these values.
    """

    def decorate(scenario: Callable[[Site, Site], Awaitable[None]]) -> Callable[[], None]:
        def test() -> None:
            place = Repository(URL, bucket := SimulatedBucket(Random(0)), None)
            old, new = Site(0, brokers=brokers, bucket=bucket), Site(1, brokers=1)
            neighbour = Site(brokers=1, beside=old)

            async def live() -> None:
                async with old.connected(), neighbour.connected():
                    await old.admin.start_backup(URL)
                    await scenario(old, neighbour)
                    await asyncio.sleep(LOSS_S_MAX)

            async def restore() -> list[bytes | None]:
                async with new.connected():
                    plan = await planned(place, NEWEST_MS)
                    await restore_cluster(place, plan, new.admin, new.importer, lambda _: None)
                    return await new.values()

            old.run(live, limit_s=600)
            assert new.run(restore) == list(values)

        return test

    return decorate


async def roles(site: Site) -> list[int]:
    """The brokers' ids, the controller's first."""
    controller = (await site.admin.describe_cluster()).controller
    return sorted(site.machines, key=lambda each: each != controller)


async def create_on(site: Site, topic: str, *replicas: int) -> None:
    """Create a topic that the first of these brokers leads."""
    await site.admin.create_topic(topic, partitions=1, config={"min_insync_replicas": 1})
    await site.admin.reassign({TopicPartition(topic, 0): replicas})
    await asyncio.sleep(2)
    await site.admin.elect_leaders()


@restores(b"a", b"x", b"y", b"z")
async def test_a_log_grows_again_after_an_unclean_election(site: Site, *_: Site) -> None:
    _controller, leader, follower = await roles(site)
    await create_on(site, TOPIC, leader, follower)
    await site.write(b"a")
    site.kill(follower)
    await site.write(b"lost", b"lost")
    await asyncio.sleep(LOSS_S_MAX)
    site.kill(leader)
    site.start(follower)
    await asyncio.sleep(LOSS_S_MAX)
    site.bucket.failing = 1.0
    await asyncio.sleep(2 * LOSS_S_MAX)
    await site.admin.elect_leaders([TopicPartition(TOPIC, 0)], unclean=True)
    await site.write(b"x", b"y", b"z")
    site.bucket.failing = 0.0
    await asyncio.sleep(LOSS_S_MAX)


@restores(b"a", b"x", b"y", b"z", brokers=1)
async def test_a_log_grows_again_after_a_reversal(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK, now=True)
    await east.write(b"cut", b"cut")
    await west.write(b"x", b"y", b"z")
    await asyncio.sleep(LOSS_S_MAX)
    await east.admin.reverse_link(LINK, west.address)
    await asyncio.sleep(CHECK_S)
    status = await east.admin.backup_status()
    assert status.problem is None, "the cut records in the backup are no damage"
    assert status.verified_ms is not None


@restores(b"later")
async def test_another_partition_is_offline_with_unsaved_records(site: Site, *_: Site) -> None:
    controller, other, _third = await roles(site)
    await create_on(site, TOPIC, controller)
    await create_on(site, "single", other)
    while not (await site.admin.backup_status()).behind["single"]:
        await site.write(b"unsaved", topic="single")
        await asyncio.sleep(0.1)
    site.kill(other)
    await site.write(b"later")


@restores(b"later")
async def test_a_leader_falls_silent_while_it_saves(site: Site, *_: Site) -> None:
    controller, other, third = await roles(site)
    await create_on(site, TOPIC, controller)
    await create_on(site, "busy", other, third)
    await site.write(b"unsaved", topic="busy")
    while not any(name.startswith("data/") for name in site.bucket.objects):
        await asyncio.sleep(0.1)
    await site.write(b"unsaved", topic="busy")
    await asyncio.sleep(2.5)
    site.pause(other)
    await site.write(b"later")


@restores(b"later")
async def test_another_partition_cannot_commit_after_a_restart(site: Site, *_: Site) -> None:
    """The high watermark of a restarted leader lags, and stands still without its follower."""
    controller, leader, third = await roles(site)
    await create_on(site, TOPIC, controller)
    await create_on(site, "strict", leader, third)
    await site.admin.alter_topic("strict", config={"min_insync_replicas": 2})
    site.bucket.answers_s = 2.0
    while not (await site.admin.backup_status()).behind["strict"]:
        await site.write(b"unsaved", topic="strict")
        await asyncio.sleep(0.1)
    site.kill(third)
    site.kill(leader)
    site.start(leader)
    site.bucket.answers_s = 0.05
    await asyncio.sleep(LOSS_S_MAX)
    await site.write(b"later")


@restores(b"a", brokers=1)
async def test_a_promotion_has_closed_the_topic(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK)


@restores(b"a", b"b", brokers=1)
async def test_the_topic_was_opened_again_after_a_promotion(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    await west.admin.promote_link(LINK)
    await east.admin.alter_topic(TOPIC, config={"importing": None})
    await east.write(b"b")


@restores(b"kept", brokers=1)
async def test_a_key_is_deleted_and_forgotten_while_nothing_is_saved(site: Site, *_: Site) -> None:
    config = {**COMPACTED, "delete_retention_ms": 1000}
    await site.admin.create_topic(TOPIC, partitions=1, config=config)
    await site.write(b"deleted")
    await site.write(b"kept", key=b"other")
    await asyncio.sleep(LOSS_S_MAX)
    await site.admin.stop_backup()
    await site.write(None)
    await site.write(b"kept", key=b"other")  # a tombstone stays while it is the last record
    while await site.values() != [b"kept"]:
        await asyncio.sleep(LOSS_S_MAX)
    await site.admin.start_backup(URL)


def test_expired_records_stay_only_if_they_are_restored_without_retention() -> None:
    site = Site(0, brokers=1, retention_check_ms=500)
    place = Repository(URL, site.bucket, None)

    async def program() -> list[list[bytes | None]]:
        async with site.connected():
            await site.admin.start_backup(URL)
            await site.admin.create_topic(TOPIC, config={"retention_ms": "15s"})
            await site.producer.send(TOPIC, b"old", timestamp_ms=clock_ms(site))
            await asyncio.sleep(LOSS_S_MAX)
            plan = await planned(place, NEWEST_MS)
            plans = {"expires": plan, "stays": without_retention(plan)}
            for name, each in plans.items():
                names = {TOPIC: name}
                await restore_topics(place, each, site.admin, site.importer, names, lambda _: None)
            await asyncio.sleep(LOSS_S_MAX)
            return [await site.values(name) for name in plans]

    assert site.run(program) == [[], [b"old"]]


def test_a_restore_that_the_target_refuses_raises_the_refusal() -> None:
    """The command line once printed the traceback of an exception group."""
    site = Site(0, brokers=1)
    place = Repository(URL, site.bucket, None)

    async def program() -> None:
        async with site.connected():
            await site.admin.start_backup(URL)
            for name in (TOPIC, "open"):
                await site.admin.create_topic(name, partitions=1)
            await site.write(b"a")
            await asyncio.sleep(LOSS_S_MAX)
            plan, names = await planned(place, NEWEST_MS), {TOPIC: "open", "open": "open"}
            with pytest.raises(BrokerError, match="accepts no imported records"):
                await restore_records(
                    place, plan, site.importer, names, whole=False, on_progress=lambda _: None
                )

    site.run(program)


@pytest.mark.parametrize("cut", ["during", "after"])
def test_a_power_cut_of_the_target_loses_no_restored_record(cut: str) -> None:
    """A restore syncs each partition only at its end."""
    old, new = Site(0, brokers=1), Site(1, brokers=1)
    values = [b"%d" % number for number in range(100)]

    async def live() -> None:
        async with old.connected():
            await old.admin.create_topic(TOPIC, partitions=1)
            await old.admin.start_backup(URL)
            for value in values:
                await old.write(value)
                await asyncio.sleep(3)
            await asyncio.sleep(LOSS_S_MAX)

    def imported() -> int:
        broker = new.machines[1].broker
        log = broker.node.logs.get((TOPIC, 0)) if broker else None
        return log.next_offset if log else 0

    async def restore() -> list[bytes | None]:
        place = Repository(URL, old.bucket, None)
        plan = await planned(place, NEWEST_MS)
        async with new.connected():
            await new.admin.begin_restore(plan.metadata)
            names = {TOPIC: TOPIC}
            task = asyncio.create_task(
                restore_records(
                    place, plan, new.importer, names, whole=True, on_progress=lambda _: None
                )
            )
            while cut == "during" and imported() < len(values) // 2:
                await asyncio.sleep(0.0001)
            if cut == "after":
                await task
            await new.power_cut()
            await task
            await new.admin.end_restore(plan.metadata)
            return await new.values()

    old.run(live, limit_s=600)
    assert new.run(restore) == values
