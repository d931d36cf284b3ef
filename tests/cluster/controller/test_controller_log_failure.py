"""A controller with a failed log ends its own session only after its lease expires.

It used to fence itself while still renewing its lease as controller, so two brokers could lead at
once (simulated seed 5100363).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_storage import TreeFailedError
from tests.cluster.calm import ScriptedCluster
from tests.support.slices import sliced

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_lease_expires_before_the_session_end_is_visible(seed: int) -> None:
    cluster = ScriptedCluster(seed)

    async def script() -> None:
        await cluster.ready()
        host = cluster.controller()
        node = host.node
        assert node is not None
        me = node.registration
        assert me is not None
        await cluster.until(
            lambda: all(host.node_id in each.node.state.brokers for each in cluster.hosts.all),
            "its registration is replicated",
        )
        await asyncio.sleep(0.13 * seed)  # at any moment of the session
        host.failing = True
        node.storage.record_failure("append", TreeFailedError(OSError("input/output error")))
        others = [each.node for each in cluster.hosts.all if each is not host]

        def is_fenced(other: Node | None) -> bool:
            assert other is not None
            return other.state.brokers[host.node_id].fenced

        await cluster.until(
            lambda: any(is_fenced(each) for each in others), "its session ends", step_s=0.001
        )
        assert node.is_lease_expired()
        assert cluster.controller() is host

    cluster.run(script)
