"""A new controller does not suspect a live broker because an earlier session of it failed.

A broker can appear dead to a peer long after restarting, if the network between them fails before
they reconnect. If that peer becomes the controller, the broker still holds a lease from the
previous controller. Suspecting the broker would end its session within that lease.
"""

from __future__ import annotations

import asyncio

from tests.cluster.calm import ScriptedCluster, fault_free_shape


def test_reregistered_broker_is_not_fenced_within_its_lease() -> None:
    cluster = ScriptedCluster(3, fault_free_shape(voters=5))
    fenced_when: list[bool] = []

    async def script() -> None:
        await cluster.ready()
        loop, hosts = cluster.simulation.loop, cluster.hosts
        network = cluster.simulation.network
        controller = cluster.controller()
        successor, other, third = [each for each in hosts.all if each is not controller][:3]
        assert successor.broker is not None
        assert controller.broker is not None
        hosts.kill(other, power_loss=False)
        gone = successor.broker.quorum.transport
        await cluster.until(lambda: other.node_id in gone.down_peers, "it is gone")
        network.partition(successor.name, other.name)
        hosts.start(other)
        await cluster.until(lambda: cluster.has_session(other.node_id), "a session again")
        node, watcher = other.node, third.node
        assert node is not None
        assert watcher is not None
        await cluster.until(lambda: not node.is_lease_expired(), "a lease")
        assert other.node_id in gone.down_peers
        epoch = node.state.brokers[other.node_id].epoch
        await controller.broker.quorum.server.transfer_leadership(successor.node_id)
        ends_s = loop.time() + 20
        while not watcher.state.brokers[other.node_id].fenced:
            assert watcher.state.brokers[other.node_id].epoch == epoch
            assert loop.time() < ends_s, "nobody hears of it: its session ends"
            await asyncio.sleep(0.005)
        fenced_when.append(node.is_lease_expired())

    cluster.run(script)
    assert fenced_when == [True], "it was fenced within its lease"
