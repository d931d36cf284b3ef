"""Brokers with empty directories bootstrap a cluster only if their voters have none."""

import asyncio

from streambus_storage.testing import SimulatedFileSystem
from tests.cluster.calm import ScriptedCluster


def test_empty_voters_wait_beside_a_survivor_until_their_disks_return():
    cluster = ScriptedCluster(2)
    hosts, warned = cluster.hosts, set()
    hosts.heard = lambda host, _, event: "is empty" in event and warned.add(host.node_id)
    survivor, *others = hosts.all

    async def restart_on(disks):
        for host in others:
            hosts.kill(host, power_loss=False)
        former = [host.disk for host in others]
        for host, disk in zip(others, disks, strict=True):
            host.disk = disk
            hosts.start(host)
        await asyncio.sleep(15)
        return former

    async def script():
        await cluster.ready()
        await asyncio.sleep(2)
        cluster_id = survivor.node.state.cluster.cluster_id
        disks = await restart_on([SimulatedFileSystem(), SimulatedFileSystem()])
        assert warned == {2, 3}
        for host in others:
            assert not host.broker.health().ready
            assert host.node.state.cluster.cluster_id in ("", cluster_id)
        await restart_on(disks)
        await cluster.ready()
        assert {host.node.state.cluster.cluster_id for host in hosts.all} == {cluster_id}

    cluster.run(script)


def test_late_initial_voter_becomes_a_full_voter():
    cluster = ScriptedCluster(2)
    hosts = cluster.hosts
    first, _, late = hosts.all

    async def script():
        hosts.kill(late, power_loss=False)
        await cluster.until(lambda: cluster.has_session(1) and cluster.has_session(2), "two")
        late.disk = SimulatedFileSystem()
        hosts.start(late)
        await cluster.ready()
        await asyncio.sleep(3)
        hosts.kill(first, power_loss=False)
        await cluster.until(
            lambda: late.node.state.live_brokers == {2, 3}, "a majority with the late one"
        )

    cluster.run(script)
