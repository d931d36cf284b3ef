"""A lease from another controller arrived after the broker had become the controller itself.

Found by code review. A controller's own lease lasts half a timeout, because its successor waits no
longer. The late response to its last keepalive as an ordinary broker gave it a full timeout.
"""

from __future__ import annotations

import asyncio

import pytest

from streambus_broker.controller.lease import DRIFT
from tests.broker.matrices import diagonal
from tests.cluster.calm import ScriptedCluster

_LATE_S = 0.2  # a quarter of the broker timeout
_WATCHED_S = 0.5


@diagonal
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("late_s", [0.0, _LATE_S], ids=["granted before", "granted after"])
def test_lease_from_another_controller_no_longer_counts(seed: int, late_s: float) -> None:
    cluster = ScriptedCluster(seed)
    loop = cluster.simulation.loop

    async def script() -> None:
        await cluster.ready()
        former = cluster.controller()
        heir = next(host for host in cluster.hosts.all if host is not former)
        assert former.broker is not None
        assert heir.broker is not None
        group, registration = heir.broker.quorum, heir.broker.registration
        cluster.simulation.network.slow(former.name, heir.name, late_s)
        await asyncio.sleep(1.0)
        handing = asyncio.ensure_future(
            former.broker.quorum.server.transfer_leadership(heir.node_id)
        )
        await cluster.until(lambda: group.is_controller, "it is the controller")
        await asyncio.sleep(0.001)  # it has been told
        ends_s = loop.time() + _WATCHED_S
        while loop.time() < ends_s:
            left_s = registration.lease.until_s - heir.broker.node.steady_s()
            assert left_s <= heir.broker.control.leadership.own_lease_s * (1 - DRIFT) + 1e-9
            await asyncio.sleep(0.001)
        await handing

    cluster.run(script)
