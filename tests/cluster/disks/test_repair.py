"""Repairs that overlap with the deletion of records or the creation of logs."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_broker.log.keys import (
    OFFSET_AND_EPOCH_BYTES,
    TOTALS_BYTES,
    batch_key,
    partition_prefix,
)
from streambus_broker.partitions.delete_records import shorten
from streambus_broker.scrubbing.repair import Repairer
from streambus_client import TopicPartition
from streambus_storage import Damage
from tests.cluster.backup.test_backup_faults import create_on, roles
from tests.links.sites import TOPIC, Site

if TYPE_CHECKING:
    from streambus_broker.broker import Broker

ALL_LOGS = Damage("table", 0, partition_prefix(1), partition_prefix(100), "its index is damaged")


def broker_of(site: Site, node_id: int) -> Broker:
    broker = site.machines[node_id].broker
    assert broker is not None
    return broker


def stored_records(broker: Broker, topic: str) -> int:
    log = broker.node.logs[topic, 0]
    return sum(each.record_count for each in broker.node.store.headers(log, 0, log.next_offset))


def test_a_batch_whose_first_records_were_deleted_is_repaired() -> None:
    site = Site(0)

    async def program() -> int:
        async with site.connected():
            await create_on(site, TOPIC, 1, 2)
            await site.producer.submit_many(TOPIC, [b"deleted", b"kept"])
            await site.producer.flush()
            leader = broker_of(site, 1)
            shorten(leader.node, leader.node.logs[TOPIC, 0], 1)
            await site.write(b"later")
            await asyncio.sleep(1)
            await Repairer(leader.node, leader.quorum.transport.link).repair(ALL_LOGS)
            return stored_records(leader, TOPIC)

    assert site.run(program) == 3


def test_a_log_that_arrives_during_a_repair_is_kept() -> None:
    site = Site(0)

    async def program() -> int:
        async with site.connected():
            controller, damaged, peer = await roles(site)
            await create_on(site, TOPIC, peer, damaged)
            await create_on(site, "moves", controller)
            await site.write(b"a")
            await site.write(b"b", topic="moves")
            broker = broker_of(site, damaged)
            repairer = Repairer(broker.node, broker.quorum.transport.link)
            site.pause(peer)
            repair = asyncio.create_task(repairer.repair(ALL_LOGS))
            await site.admin.reassign({TopicPartition("moves", 0): (damaged,)})
            await asyncio.sleep(0.5)
            assert (stored_records(broker, "moves"), repair.done()) == (1, False)
            site.resume(peer)
            await repair
            return stored_records(broker, "moves")

    assert site.run(program) == 1


@pytest.mark.parametrize(
    ("fault", "replicas", "compacted"),
    [("hole", (1, 2), False), ("hole", (1, 2, 3), False), ("other", (1, 2, 3), False),
     ("hole", (1, 2), True), ("hole", (1, 2, 3), True), ("other", (1, 2, 3), True)],
)  # fmt: skip
def test_a_leaders_fault_does_not_spread(
    fault: str, replicas: tuple[int, ...], compacted: bool
) -> None:
    """`streambus storage repair` leaves a hole. The followers once erased their records for it."""
    site = Site(0, scrub_interval_ms=1000)

    async def program() -> None:
        async with site.connected():
            await create_on(site, TOPIC, *replicas)
            if compacted:
                await site.admin.alter_topic(TOPIC, config={"cleanup_policy": "compact"})
            for value in (b"a", b"b", b"c"):
                await site.write(value, key=value)
            await asyncio.sleep(1)  # followers serve the records once they know the high watermark
            brokers = [broker_of(site, each) for each in replicas]
            tree, number = brokers[0].data_tree, brokers[0].node.logs[TOPIC, 0].partition_id
            assert brokers[0].node.logs[TOPIC, 0].leads
            key = batch_key(number, 1)
            right, other = tree.get(key), tree.get(batch_key(number, 2))
            assert right is not None
            assert other is not None
            if fault == "hole":
                tree.delete(key)
            else:
                tree.put(
                    key,
                    right[: TOTALS_BYTES + OFFSET_AND_EPOCH_BYTES]
                    + other[TOTALS_BYTES + OFFSET_AND_EPOCH_BYTES :],
                )
            brokers[0].node.store.tail.invalidate(number)
            await asyncio.sleep(5)
            for broker in reversed(brokers):
                assert (broker.data_tree.get(key) or b"")[TOTALS_BYTES:] == right[TOTALS_BYTES:]
                assert broker.scrubber is not None
                assert not broker.scrubber.findings

    site.run(program)
