"""How the simulator detects a record that a consumer must not get."""

from __future__ import annotations

from random import Random

import pytest

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from tests.cluster.calm import ScriptedCluster
from tests.cluster.invariants import InvariantChecker
from tests.support.history import CheckFailedError, Reader

TOPIC = "t"


def test_delivered_record_counts_as_committed_after_its_broker_is_gone() -> None:
    """A reassignment or leader crash loses the high watermark while a response is in flight."""
    cluster = ScriptedCluster(4)
    bootstrap, hosts = cluster.hosts.bootstrap, cluster.hosts
    watch = InvariantChecker(hosts, cluster.history)  # not running: it sees only served records

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks="all", random=Random(2)) as producer,
            AsyncConsumer(bootstrap, TOPIC, start="earliest", random=Random(3)) as consumer,
        ):
            await admin.create_topic(TOPIC, partitions=1, replication_factor=3)
            for value in (b"0", b"1"):
                await producer.send(TOPIC, value)
            found = await consumer.poll(timeout=5)
            assert [each.value for each in found] == [b"0", b"1"]
            for host in hosts.all:
                hosts.kill(host, power_loss=False)
        assert watch.reads.committed(0) == 2
        reader = Reader("reader")
        for offset in range(2):
            cluster.history.read(reader, 0, offset, b"%d" % offset)
        with pytest.raises(CheckFailedError, match="reads 0/2, which is committed up to 2"):
            cluster.history.read(reader, 0, 2, b"2")

    cluster.run(script)


def test_a_record_that_only_its_leader_holds_was_not_committed() -> None:
    cluster = ScriptedCluster(4)
    bootstrap, hosts = cluster.hosts.bootstrap, cluster.hosts
    InvariantChecker(hosts, cluster.history)

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks=1, random=Random(2)) as producer,
            AsyncConsumer(bootstrap, TOPIC, start="earliest", random=Random(3)) as consumer,
        ):
            await admin.create_topic(TOPIC, partitions=1, replication_factor=3)
            await producer.send(TOPIC, b"0")
            (found,) = await consumer.poll(timeout=5)
            reader = Reader("reader")
            cluster.history.read(reader, 0, found.offset, b"0")
            node = cluster.controller().node
            assert node is not None
            leader = node.state.topics[TOPIC].partitions[0].leader
            for host in hosts.all:
                if host.node_id != leader:
                    host.process.pause()
            await producer.send(TOPIC, b"1")
            with pytest.raises(CheckFailedError, match="reads 0/1, which is committed up to 1"):
                cluster.history.read(reader, 0, 1, b"1")

    cluster.run(script)
