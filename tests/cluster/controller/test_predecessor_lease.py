"""A new controller fences its predecessor only once that broker's lease has expired."""

import asyncio

import pytest

from tests.cluster.calm import ScriptedCluster


@pytest.mark.parametrize("seed", range(1, 4))
def test_predecessor_that_misses_the_election_is_fenced_after_its_lease(seed):
    cluster = ScriptedCluster(seed)

    async def script():
        await cluster.ready()
        await asyncio.sleep(1)
        former = cluster.controller()
        successor, other = (host for host in cluster.hosts.all if host is not former)
        for host in (successor, other):
            cluster.simulation.network.block(host.name, former.name)
        # A transfer needs no election timeout, during which the lease would expire.
        server = former.broker.quorum.server
        transfer = asyncio.create_task(server.transfer_leadership(successor.node_id))
        await cluster.until(
            lambda: former.node_id not in successor.node.state.live_brokers, "fencing", step_s=0.001
        )
        assert not former.broker.registration.lease.is_valid(former.node.steady_s())
        await asyncio.gather(transfer, return_exceptions=True)

    cluster.run(script)
