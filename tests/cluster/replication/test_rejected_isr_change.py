"""A broker died while its leader asked to take it into the in-sync set, and a producer hung.

The records waited for that broker, as they must until the controller answers. After the refusal
nothing advanced the high watermark, although every in-sync replica had them.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, Any

from streambus_client import AsyncProducer
from tests.cluster.calm import ScriptedCluster
from tests.support.clients import TOPIC

if TYPE_CHECKING:
    from streambus_broker.controller import commands as c


def test_rejected_isr_change_commits_replicated_records() -> None:
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        controller = cluster.controller()
        assert controller.node is not None
        leader = hosts.hosts[controller.node.state.partition(TOPIC, 0).leader]
        follower = next(each for each in hosts.all if each not in (leader, controller))
        node = leader.node
        assert node is not None
        hosts.kill(follower, power_loss=False)
        await cluster.until(lambda: follower.node_id not in node.state.live_brokers, "it is fenced")

        quorum = leader.broker.quorum
        propose, asked, arrives = quorum.propose_with_warnings, asyncio.Event(), asyncio.Event()

        async def slowly(command: c.Command, **options: Any) -> Any:
            asked.set()
            await arrives.wait()
            return await propose(command, **options)

        quorum.propose_with_warnings = slowly
        hosts.start(follower)
        await cluster.until(asked.is_set, "the leader asks for the follower")
        hosts.kill(follower, power_loss=False)
        now_ms = cluster.simulation.wall_clock_ms
        async with AsyncProducer(hosts.bootstrap, random=Random(1), now_ms=now_ms) as producer:
            sending = asyncio.create_task(producer.send(TOPIC, b"v"))
            await cluster.until(
                lambda: follower.node_id not in node.state.live_brokers, "it is fenced"
            )
            await asyncio.sleep(3.0)  # of virtual time: all fetches come to rest
            assert not sending.done()
            arrives.set()
            await cluster.until(sending.done, "the record is acknowledged", 1.0)
            assert sending.result().offset == 0

    cluster.run(script)
