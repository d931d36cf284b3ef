"""A cluster survives one death on slow disks, and after it has grown without further commands."""

import asyncio
from random import Random

import pytest

from streambus_broker.controller.commands import RegisterBroker
from streambus_broker.controller.records import TopicRecord
from streambus_broker.testing import machine
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.cluster.hosts import PORT
from tests.support.slices import sliced


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_a_controller_is_elected_with_syncs_of_two_seconds(seed, monkeypatch):
    cluster = ScriptedCluster(seed)
    hosts, events = cluster.hosts, []
    hosts.heard = lambda _host, _operation, event: events.append(event)

    async def script():
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.create_topic("t", partitions=1)
        await asyncio.sleep(1)
        monkeypatch.setattr(machine, "SYNC_S_MIN", 2.0)
        dead = cluster.controller()
        hosts.kill(dead, power_loss=False)
        others = [host for host in hosts.all if host is not dead]
        await cluster.until(
            lambda: all(dead.node_id not in host.node.state.live_brokers for host in others),
            "fenced",
            30,
        )
        term = cluster.controller().broker.quorum.term
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.alter_topic("t", config={"retention_ms": 5})
        assert cluster.controller().broker.quorum.term == term
        assert any("a sync of the metadata log took 2." in each for each in events)

    cluster.run(script)


def test_a_grown_cluster_and_its_running_client_survive_the_first_broker():
    cluster = ScriptedCluster(1, fault_free_shape(voters=1, joined=2))
    hosts = cluster.hosts
    first, *joining = hosts.all
    address = f"{first.name}:{PORT}"

    async def script():
        for host in joining:
            hosts.kill(host, power_loss=False)
        await cluster.until(lambda: cluster.has_session(1), "the first broker")
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            await admin.create_topic("explicit", replication_factor=1)
            await admin.create_topic("assigned")
            await admin.reassign({TopicPartition("assigned", 0): (1,)})
            record = first.node.state.topics["t"]
            assert TopicRecord.decode(record.encode()) == record
            await producer.send("t", b"alone")
            hosts.start(joining[0])
            await asyncio.sleep(5)
            assert first.broker.quorum.membership.voters == (1,), "two voters would be worse"
            await producer.send("t", b"two")
            hosts.start(joining[1])
            await cluster.ready()
            for _ in range(10):
                await producer.send("t", b"growing")
                await asyncio.sleep(1)
            factors = {
                name: each.replication_factor for name, each in first.node.state.topics.items()
            }
            assert factors == {"t": 3, "explicit": 1, "assigned": 1}
            hosts.kill(first, power_loss=False)
            await producer.send("t", b"after")

    cluster.run(script)


@pytest.mark.parametrize("sleeper_ms", [400, 4000])
def test_no_broker_is_fenced_within_its_lease_although_timeouts_differ(sleeper_ms):
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts
    generous, strict, sleeper = hosts.all
    for host, timeout_ms in zip(hosts.all, (4000, 400, sleeper_ms), strict=True):
        host.flags["broker_timeout_ms"] = timeout_ms

    async def script():
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.alter_member(generous.node_id, "transfer")
            await asyncio.sleep(1)
        assert not sleeper.node.is_lease_expired()
        sleeper.process.pause()
        await generous.process.start(generous.broker.quorum.server.transfer_leadership, 2)
        await cluster.until(
            lambda: sleeper.node_id not in strict.node.state.live_brokers, "fenced", 5
        )
        assert sleeper.node.is_lease_expired()

    cluster.run(script)


def test_a_broker_that_registers_while_another_is_being_fenced_gets_a_full_timeout():
    cluster = ScriptedCluster(1, fault_free_shape(joined=2))
    hosts = cluster.hosts
    *voters, dead, returning = hosts.all

    async def script():
        await cluster.ready()
        await asyncio.sleep(1)
        for host in voters:
            host.sync_delay_s = 0.4
        for host in (dead, returning):
            hosts.kill(host, power_loss=True)
        await asyncio.sleep(0.05)
        controller, fencings = cluster.controller(), []
        for host in (dead, returning):  # both time out while the registration is being synced
            controller.broker.control.on_broker_down(host.node_id)
        hosts.heard = lambda _host, operation, _event: fencings.append(operation == "fence")
        old = controller.node.state.brokers[returning.node_id]
        command = RegisterBroker(
            old.broker_id, b"new", old.storage_id, old.host, PORT, None, 1, old.level_max
        )
        await controller.process.start(controller.broker.quorum.propose, command)
        await asyncio.sleep(0.7)
        assert sum(fencings) == 1

    cluster.run(script)
