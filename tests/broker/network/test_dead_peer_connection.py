"""Found by the simulator: a firewall dropped a connection without notifying either end.

The metadata leader gets no responses on the connection that carries its messages. So it kept
writing to the dead connection forever, and the peer stayed outside the cluster.
"""

from __future__ import annotations

import asyncio

import pytest

from tests.cluster.calm import ScriptedCluster
from tests.cluster.hosts import PORT
from tests.support.slices import sliced


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_broker_recovers_from_dead_connection_within_seconds(seed: int) -> None:
    cluster = ScriptedCluster(seed)

    async def script() -> None:
        await cluster.ready()
        leader = cluster.controller()
        other = next(host for host in cluster.hosts.all if host is not leader)
        for one in list(cluster.simulation.network.transports):
            if (one.local[0], one.remote) == (leader.name, (other.name, PORT)):
                one.silent = one.peer.silent = True
        await asyncio.sleep(6.0)
        for host in cluster.hosts.all:
            assert cluster.has_session(host.node_id)
            node = host.node
            assert node is not None
            assert node.state.live_brokers == {1, 2, 3}

    cluster.run(script)
