"""Found by the simulator: a joining broker was killed right after it became a member.

Its directory recorded its membership, but not yet the other brokers' addresses. So it never retried
the join, could not respond to the leader, and never came back. (The first fix was lost because this
test did not exist.)
"""

from __future__ import annotations

import asyncio

import pytest

from tests.cluster.calm import ScriptedCluster, fault_free_shape


@pytest.mark.parametrize("seed", range(3))
def test_broker_killed_while_joining_restarts(seed: int) -> None:
    cluster = ScriptedCluster(seed, fault_free_shape(joined=1))

    async def script() -> None:
        joining = cluster.hosts.hosts[4]

        def knows_only_that_it_is_a_member() -> bool:
            broker = joining.broker
            if broker is None or broker.node.state.brokers:
                return False
            # A restart begins with the log's membership, committed or not.
            return 4 in broker.quorum.membership.members()

        while not knows_only_that_it_is_a_member():
            assert not cluster.has_session(4), "that moment has passed unnoticed"
            await asyncio.sleep(0.000_1)
        await asyncio.sleep(0.01)  # a sync, and nothing more
        cluster.hosts.kill(joining, power_loss=False)
        await asyncio.sleep(0.1)
        cluster.hosts.start(joining)
        await cluster.until(lambda: cluster.has_session(4), "broker 4 is back", within_s=3.0)

    cluster.run(script)
