"""After `storage repair` a broker counted as in sync, and led without the records that it lost.

The sound replicas truncated a lost end. Consumers passed over a gap until the next weekly scrub.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_storage import Options, repair
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.slices import full_only

WEEK_MS = 7 * 24 * 3600 * 1000
VALUES = [Random(number).randbytes(40_000) for number in range(3)]


@pytest.mark.parametrize(
    ("lost", "is_missing"),
    [(1, False), pytest.param(2, False, marks=full_only), (2, True)],
    ids=["gap", "end", "file"],
)
def test_all_brokers_were_down(lost: int, is_missing: bool) -> None:
    """A missing file, as after fsck, leaves nothing that the repair could set aside."""
    cluster = ScriptedCluster(1, replace(fault_free_shape(), scrub_interval_ms=WEEK_MS))
    hosts = cluster.hosts

    async def restart_all() -> None:
        for host in hosts.all:
            hosts.start(host)
        await cluster.ready()
        await asyncio.sleep(12)  # virtual time: the preferred replica leads again

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t")
            for value in VALUES:
                await producer.send("t", value)
            leader = hosts.hosts[(await admin.describe_topic("t")).partitions[0].leader]
        assert leader.broker is not None
        leader.broker.data_tree.flush()
        await asyncio.sleep(25)  # virtual time: a stamp follows the records, in another file
        for host in hosts.all:
            hosts.kill(host, power_loss=False)
        for path in leader.disk.files():
            if (position := leader.disk.content(path).find(VALUES[lost][:16])) >= 0:
                leader.disk.flip_bit(path, position)
                if is_missing:
                    leader.disk.unlink(path)
        assert repair("/broker/data", Options(file_system=leader.disk)).lost
        await restart_all()
        async with AsyncConsumer(
            hosts.bootstrap, "t", start="earliest", random=Random(3)
        ) as consumer:
            offsets = [each.offset for _ in VALUES for each in await consumer.poll(timeout=1)]
        assert offsets == [0, 1, 2]

        # The damaged file stays, and does not count as another repair.
        heard: list[str] = []
        hosts.heard = lambda _host, _operation, event: heard.append(event)
        for host in hosts.all:
            hosts.kill(host, power_loss=False)
        await restart_all()
        assert not [each for each in heard if "older copy" in each]

    cluster.run(script)
