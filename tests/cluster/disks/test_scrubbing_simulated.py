"""Bit rot hits one broker after another under load; all of it is repaired without loss."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from tests.cluster.calm import ScriptedCluster
from tests.cluster.disks.compacted import Compacted, compacted_topic_survives
from tests.support.sizes import sized

if TYPE_CHECKING:
    from streambus_broker.scrubbing.scrubber import Scrubber

FLIPS = sized(ci=6, drill=12)


async def flip(cluster: ScriptedCluster, random: Random) -> None:
    """Turn a bit of a table of records, and wait until all is whole again."""
    host = random.choice(cluster.hosts.all)
    assert host.broker is not None
    scrubber = host.broker.scrubber
    assert scrubber is not None
    tables = [path for path in host.disk.files() if path.startswith("/broker/data/")]
    tables = [path for path in tables if path.endswith(".sst")]
    if tables:
        path, found = random.choice(tables), scrubber.found
        host.disk.flip_bit(path, random.randrange(host.disk.files()[path]), random.randrange(8))
        await end_of_round(cluster, scrubber)  # this round may have read the table before the flip
        await end_of_round(cluster, scrubber)
        await cluster.until(lambda: not scrubber.findings, f"{path} is mended", 60.0)
        if scrubber.found > found:
            await cluster.until(lambda: path not in host.disk.files(), f"{path} is gone", 60.0)


async def end_of_round(cluster: ScriptedCluster, scrubber: Scrubber) -> None:
    """Wait until a round of scrubbing ends."""
    done_ms = scrubber.last_completed_ms
    await cluster.until(lambda: scrubber.last_completed_ms > done_ms, "a round ends", 60.0)


def mended(cluster: ScriptedCluster) -> int:
    """The number of corrupt ranges that the brokers have repaired."""
    found = [host.broker.scrubber for host in cluster.hosts.all if host.broker is not None]
    return sum(each.repaired_count for each in found if each is not None)


class BitRotCluster(Compacted):
    """A compacted topic on disks that lose bits."""

    async def trouble(self) -> None:
        """Flip a bit."""
        await flip(self.cluster, self.random)


@pytest.mark.parametrize("seed", range(sized(ci=1, drill=2)))
def test_repair_resurrects_no_deleted_key(seed: int) -> None:
    """Replicas clean a compacted log in their own time: not all may be copied between them."""
    world = BitRotCluster(seed)
    compacted_topic_survives(world, every=3)
    assert mended(world.cluster) > 0


@pytest.mark.parametrize("seed", range(sized(ci=1, drill=3)))
def test_bit_rot_is_repaired_in_place(seed: int) -> None:
    cluster = ScriptedCluster(seed)
    hosts, random = cluster.hosts, Random(seed)
    sent: list[bytes] = []
    enough = False

    async def write(producer: AsyncProducer) -> None:
        while not enough:
            sent.append(b"%d:" % len(sent) + random.randbytes(random.choice((10, 2_000, 9_000))))
            await producer.send("t", sent[-1])
            await asyncio.sleep(0.005)

    async def script() -> None:
        nonlocal enough
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            writing = asyncio.create_task(write(producer))
            await asyncio.sleep(1.0)
            for _ in range(FLIPS):
                await flip(cluster, random)
            enough = True
            await writing
        async with AsyncConsumer(
            hosts.bootstrap, "t", start="earliest", random=Random(3)
        ) as consumer:
            read: list[bytes | None] = []
            while len(read) < len(sent):
                read += [record.value for record in await consumer.poll(timeout=5)]
        assert read == sent
        for host in hosts.all:
            assert host.broker is not None, "nobody had to be rebuilt"
            host.broker.data_tree.compact()
            assert host.broker.data_tree.verify()

    cluster.run(script)
    assert mended(cluster) > FLIPS // 3
