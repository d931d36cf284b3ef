"""A broker cannot read its producer state, so other brokers lead meanwhile."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica

TOPIC = "t"


def test_leader_steps_down_until_it_has_its_producer_state() -> None:
    cluster = ScriptedCluster(12)
    bootstrap, hosts = cluster.hosts.bootstrap, cluster.hosts.hosts

    def at(node_id: int) -> tuple[Node, Replica]:
        node = hosts[node_id].node
        assert node is not None
        (replica,) = node.replicas.values()
        return node, replica

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic(TOPIC, partitions=1, replication_factor=3)
            for number in range(40):  # several memtables
                await producer.send(TOPIC, b"%d" % number + bytes(3_000))
            (record,) = cluster.controller().node.state.topics[TOPIC].partitions  # type: ignore[union-attr]  # it serves
            first, heir, last = record.replicas
            assert record.leader == first
            node, replica = at(heir)
            stored = replica.stored
            fault = hosts[heir].disk.fail("read", times=None, path="/broker/data")
            stored._after_truncation(stored.log.next_offset)  # the last step of a truncation
            assert fault.hits
            assert not stored.has_producer_state
            began_s = cluster.simulation.loop.time()
            await admin.alter_member(first, "maintenance_on")
            await cluster.until(lambda: at(last)[1].leading is not None, "others lead")
            await producer.send(TOPIC, b"meanwhile")
            assert cluster.simulation.loop.time() - began_s < 3.0
            assert node.state.brokers[heir].read_only
            hosts[heir].disk.heal()
            await cluster.until(lambda: not node.state.brokers[heir].read_only, "it knows again")
            await cluster.until(lambda: heir in replica.record.in_sync, "it is in sync again")
            assert stored.has_producer_state
            assert not node.missing_producer_state
            known = at(last)[1].stored.producers
            assert stored.producers.encode(0) == known.encode(0)
            await admin.alter_member(last, "maintenance_on")
            await cluster.until(lambda: replica.leading is not None, "it leads")
            await producer.send(TOPIC, b"after")

    cluster.run(script)
