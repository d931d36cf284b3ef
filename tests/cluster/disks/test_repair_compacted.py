"""Scrubbing tells a fault in a compacted log from a batch that compaction has removed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_broker.log.compaction import CompactionMark
from streambus_broker.log.keys import batch_key
from streambus_broker.scrubbing.repair import NotRepairedError, Repairer
from streambus_client import TopicPartition
from tests.cluster.backup.test_backup_faults import create_on
from tests.cluster.disks.test_repair import ALL_LOGS, broker_of
from tests.links.sites import COMPACTED, TOPIC, Site

if TYPE_CHECKING:
    from streambus_broker.broker import Broker
    from streambus_broker.log.partition import PartitionLog

OLD, KEPT, NEW = range(3)
"""The offsets of the log: `NEW` supersedes `OLD`."""


def log_of(broker: Broker) -> PartitionLog:
    return broker.node.logs[TOPIC, 0]


async def written(site: Site, replicas: tuple[int, ...]) -> list[Broker]:
    """Write the log, uncompacted; give its brokers, the leader first."""
    await create_on(site, TOPIC, *replicas)
    for key in (b"changes", b"stays", b"changes"):
        await site.write(b"value", key=key)
    brokers = [broker_of(site, each) for each in replicas]
    assert log_of(brokers[0]).leads
    return brokers


async def compact(site: Site, *brokers: Broker) -> None:
    """Order a compaction, and return as soon as these brokers have finished it."""
    await site.admin.alter_topic(TOPIC, config=COMPACTED)
    async with asyncio.timeout(10):
        for broker in brokers:
            while not log_of(broker).compaction.cleaned_to:
                await asyncio.sleep(0.001)


def offsets(broker: Broker) -> list[int]:
    log = log_of(broker)
    return [each.base_offset for each in broker.node.store.headers(log, 0, log.next_offset)]


def lose(broker: Broker, offset: int) -> None:
    """Make a hole, as `streambus storage repair` does."""
    number = log_of(broker).partition_id
    broker.data_tree.delete(batch_key(number, offset))
    broker.node.store.tail.invalidate(number)


def found(broker: Broker) -> int:
    assert broker.scrubber is not None
    assert not broker.scrubber.findings
    return broker.scrubber.found


@pytest.mark.parametrize(
    ("replicas", "faulty"), [((1, 2, 3), 0), ((1, 2, 3), 1), ((1, 2), 1)], ids=str
)
def test_a_hole_in_the_cleaned_part_is_filled(replicas: tuple[int, ...], faulty: int) -> None:
    site = Site(0, scrub_interval_ms=1000, retention_check_ms=100)

    async def program() -> None:
        async with site.connected():
            brokers = await written(site, replicas)
            await compact(site, *brokers)
            lose(brokers[faulty], KEPT)
            await asyncio.sleep(5)
            for broker in brokers:
                assert offsets(broker) == [KEPT, NEW]
                assert found(broker) == (broker is brokers[faulty])

    site.run(program)


def test_the_majority_removes_a_value_that_the_leader_kept_for_a_hole() -> None:
    """The leader has lost the new value before it compacted. So it has the old one."""
    site = Site(0, scrub_interval_ms=20_000, retention_check_ms=100)

    async def program() -> None:
        async with site.connected():
            brokers = await written(site, (1, 2, 3))
            lose(brokers[0], NEW)
            await compact(site, *brokers)
            assert offsets(brokers[0]) == [OLD, KEPT]
            await asyncio.sleep(25)
            assert [offsets(each) for each in brokers] == [[KEPT, NEW]] * 3

    site.run(program)


@pytest.mark.parametrize(("replicas", "left"), [((2, 1), [KEPT, NEW]), ((1, 2, 3), [NEW])], ids=str)
def test_tie_erases_nothing_until_the_operator_decides(
    replicas: tuple[int, ...], left: list[int]
) -> None:
    site = Site(0, scrub_interval_ms=20_000, retention_check_ms=100)

    async def program() -> None:
        async with site.connected():
            leader, follower = await written(site, (1, 2))
            await compact(site, leader, follower)
            lose(leader, KEPT)
            await asyncio.sleep(25)
            assert (offsets(leader), offsets(follower)) == ([NEW], [KEPT, NEW])
            assert leader.scrubber is not None
            assert "there is no majority" in str(leader.scrubber.problem)
            await site.admin.reassign({TopicPartition(TOPIC, 0): replicas})
            await asyncio.sleep(2)
            await site.admin.elect_leaders()
            await asyncio.sleep(15)
            assert offsets(leader) == offsets(follower) == left
            assert found(leader) == 1

    site.run(program)


def test_followers_that_know_of_no_compaction_yet_bring_no_value_back() -> None:
    """They agree with each other, and have more batches than the leader."""
    site = Site(0, retention_check_ms=100)

    async def program() -> None:
        async with site.connected():
            leader, *followers = await written(site, (1, 2, 3))
            await asyncio.sleep(1)  # until the followers' fetches are idle
            stored = leader.node.replicas[log_of(leader).partition_id].stored
            producers = stored.producers.encode_before(NEW + 1)
            stored.add_compaction_mark(CompactionMark(NEW, NEW + 1, 0, (), producers))  # not sent
            await compact(site, leader)
            assert leader.scrubber is not None
            await leader.scrubber._scrub_replica(leader.node.replicas[log_of(leader).partition_id])
            assert not found(leader)
            with pytest.raises(NotRepairedError, match="has not finished compacting"):
                await Repairer(leader.node, leader.quorum.transport.link).repair(ALL_LOGS)
            assert [log_of(each).compaction.cleaned_to for each in followers] == [0, 0]
            assert offsets(leader) == [KEPT, NEW]

    site.run(program)
