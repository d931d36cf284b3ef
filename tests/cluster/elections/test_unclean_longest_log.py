"""An unclean election took the first live replica; a fuller one then dropped its records."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random

import pytest

from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from streambus_client.errors import BrokerError
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.slices import full_only

CONTROLLER = 2


@pytest.mark.parametrize(
    ("longer", "stall_s"),
    [
        (CONTROLLER, 0.0),
        pytest.param(5, 0.0, marks=full_only),
        (5, 1.9),
        pytest.param(5, 10.0, marks=full_only),
    ],
)
def test_the_replica_that_left_last_leads(longer: int, stall_s: float) -> None:
    """If it stalls until it is fenced, the election must fail instead of taking the other one."""
    cluster = ScriptedCluster(3, fault_free_shape(voters=3, joined=3))
    hosts, where = cluster.hosts, TopicPartition("t", 0)
    shorter, lost = 4, 6
    replicas = (shorter, longer, lost)

    async def script() -> None:
        await cluster.ready()
        node = hosts.hosts[1].node
        assert node is not None
        state = node.state

        def is_fenced(number: int) -> bool:
            return number not in state.live_brokers

        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", config={"min_insync_replicas": 1})
            await admin.reassign({where: replicas})
            await cluster.until(
                lambda: "t" in state.topics and state.partition(*where).in_sync == replicas,
                "the move",
            )
            for number in replicas:
                await producer.send("t", b"")
                hosts.kill(hosts.hosts[number], power_loss=False)
                await cluster.until(partial(is_fenced, number), "the fence")
        for number in (shorter, longer):
            hosts.start(hosts.hosts[number])
        await cluster.until(lambda: {shorter, longer} <= state.live_brokers, "the return")
        async with AsyncAdmin(hosts.bootstrap, random=Random(3)) as admin:
            await admin.alter_member(CONTROLLER, "transfer")
            if stall_s:
                process = hosts.hosts[longer].process
                assert process is not None
                process.pause()
                asyncio.get_running_loop().call_later(stall_s, process.resume)
                with pytest.raises(BrokerError, match=f"broker {longer}"):
                    await admin.elect_leaders([where], unclean=True)
                await asyncio.sleep(stall_s + 5)  # virtual time
            assert (await admin.elect_leaders([where], unclean=True)).elected == 1
        await cluster.until(lambda: state.partition(*where).leader >= 0, "the election")
        assert state.partition(*where).leader == longer
        async with AsyncProducer(hosts.bootstrap, random=Random(4)) as producer:
            assert (await producer.send("t", b"")).offset == 2

    cluster.run(script)
