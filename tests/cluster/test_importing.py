"""An import into three simulated brokers: they and the copier are killed at any moment."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import pytest

from streambus_broker.log.keys import TOTALS_BYTES, partition_prefix
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncImporter, AsyncProducer, TopicPartition
from streambus_client.errors import ClientError, ImportConflictError
from streambus_protocol import detach_batch, encode_batch, read_batch_header
from tests.cluster.calm import ScriptedCluster
from tests.support.slices import full_only

if TYPE_CHECKING:
    from streambus_broker.partitions.replica_log import ReplicaLog

WHERE = TopicPartition("copy", 0)
BEGIN = 5_000
STEPS = 120


class Step(NamedTuple):
    """The contents of one request from the copier."""

    start: int
    end: int
    batches: bytes


def source(random: Random) -> tuple[list[Step], list[tuple[int, bytes]]]:
    """A log of another cluster, with gaps everywhere, and the records in it."""
    steps: list[Step] = []
    records: list[tuple[int, bytes]] = []
    position = BEGIN
    for _ in range(STEPS):
        start, batches = position, b""
        for _ in range(random.randrange(4)):
            position += random.choice((0, 0, 1, 17))
            values = [random.randbytes(random.choice((20, 3_000))) for _ in range(3)]
            made = encode_batch(
                values, base_timestamp_ms=1_000, base_offset=position, leader_epoch=start // 500
            )
            batches += detach_batch(made)
            records += [(position + number, value) for number, value in enumerate(values)]
            position += len(values)
        position += random.choice((0, 0, 1, 2))
        steps.append(Step(start if steps else 0, position, batches))
    return steps, records


async def copy(bootstrap: str, steps: list[Step], seed: int) -> None:
    """Copy from where the log says that the last copier came to; to be cancelled at any moment."""
    async with AsyncImporter(bootstrap, request_timeout_ms=5_000, random=Random(seed)) as importer:
        while True:
            try:
                reached = (await importer.position(WHERE)).next_offset
                for start, end, batches in steps:
                    if end > reached or (start == end == reached):
                        await importer.append(WHERE, batches, start=start, end=end, log_start=BEGIN)
                        await asyncio.sleep(0.02)
            except ImportConflictError:
                await asyncio.sleep(0.02)  # something of the copier before this one is under way
            except ClientError as error:
                assert error.retriable, error
            else:
                return


def batches_of(replica: ReplicaLog) -> list[bytes]:
    number = replica.log.partition_id
    found = replica.store.tree.scan(partition_prefix(number), partition_prefix(number + 1))
    return [bytes(value[TOTALS_BYTES:]) for _, value in found]


@pytest.mark.parametrize(
    "seed", [pytest.param(1, marks=full_only), 2, pytest.param(3, marks=full_only)]
)
def test_every_record_arrives_once_at_its_offset(seed: int) -> None:
    cluster, random = ScriptedCluster(seed), Random(seed)
    hosts = cluster.hosts
    steps, records = source(random)

    async def trouble() -> None:
        while True:
            await asyncio.sleep(random.random() * 2)
            host = random.choice(hosts.all)
            hosts.kill(host, power_loss=random.random() < 0.5)
            await asyncio.sleep(random.random() * 2)
            hosts.start(host)
            await cluster.until(lambda: in_step(cluster), "all replicas are in sync", within_s=60)

    async def script() -> None:
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.create_topic("copy", partitions=1, config={"importing": True})
        troubling = asyncio.create_task(trouble())
        for life in range(1_000):
            copying = asyncio.create_task(copy(hosts.bootstrap, steps, life))
            await asyncio.wait([copying], timeout=random.random() * 3)
            if copying.done():
                await copying
                break
            copying.cancel()
            await asyncio.wait([copying])
        troubling.cancel()
        await asyncio.wait([troubling])
        for host in hosts.all:
            if not host.alive:
                hosts.start(host)
        await cluster.until(lambda: in_step(cluster), "all replicas are in sync", within_s=60)
        end = steps[-1].end
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(2)) as admin,
            AsyncImporter(hosts.bootstrap, random=Random(4)) as importer,
        ):
            position = await importer.position(WHERE)
            assert (position.log_start_offset, position.next_offset) == (BEGIN, end), seed
            await admin.alter_topic("copy", config={"importing": None})
        async with AsyncProducer(hosts.bootstrap, acks="all", random=Random(3)) as producer:
            assert (await producer.send("copy", b"the first one of its own")).offset == end, seed
        found: list[tuple[int, bytes | None]] = []
        async with AsyncConsumer(hosts.bootstrap, "copy", start="earliest") as consumer:
            while not found or found[-1][0] < end:
                found += [(each.offset, each.value) for each in await consumer.poll(timeout=1)]
        assert found[:-1] == records, seed
        await cluster.until(lambda: in_step(cluster), "all replicas have the last record")
        one, *others = [replica_of(cluster, host.node_id) for host in hosts.all]
        assert one is not None
        ends = [read_batch_header(each).next_offset for each in batches_of(one)]
        assert ends == sorted(set(ends)), seed
        for other in others:
            assert other is not None
            assert batches_of(other) == batches_of(one), seed

    cluster.run(script)


def replica_of(cluster: ScriptedCluster, node_id: int) -> ReplicaLog | None:
    node = cluster.hosts.hosts[node_id].node
    found = [] if node is None else [one for one in node.replicas.values() if one.topic == "copy"]
    return found[0].stored if found else None


def in_step(cluster: ScriptedCluster) -> bool:
    """Whether every broker has caught up with its leader and knows that it is in sync."""
    found = [replica_of(cluster, host.node_id) for host in cluster.hosts.all]
    nodes = [host.node for host in cluster.hosts.all]
    return (
        None not in found
        and len({(one.log.local_start_offset, one.log.next_offset) for one in found if one}) == 1
        and all(
            node is not None and len(node.state.topics["copy"].partitions[0].in_sync) == 3
            for node in nodes
        )
    )
