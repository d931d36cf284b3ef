"""A queue whose coordinator cannot commit delays no other queue."""

import asyncio

from streambus_client import TopicPartition
from streambus_protocol import (
    COORDINATION_TOPIC,
    CreateQueueRequest,
    QueueFetchRequest,
    QueuePartition,
    coordination_partition,
)
from tests.queues.raw import Member, simulated


@simulated()
async def test_loads_from_a_silent_coordinator_delay_no_other_queue(world):
    leader, machines = world.leader(), world.cluster.machines
    silent = next(
        n for n, each in machines.items() if n != leader and not each.broker.quorum.is_controller
    )
    await world.send(1)
    await world.admin.create_topic("wide", partitions=60)
    await world.admin.reassign(
        {
            TopicPartition(COORDINATION_TOPIC, coordination_partition("stalled")): [silent],
            TopicPartition(COORDINATION_TOPIC, coordination_partition("healthy")): [leader],
        }
    )
    await asyncio.sleep(3)
    await world.ask(silent, CreateQueueRequest("stalled", "queue", ("wide",)))
    await world.ask(leader, CreateQueueRequest("healthy", "queue", ("jobs",)))
    world.cluster.simulation.network.partition(machines[leader].name, machines[silent].name)
    wide = tuple(QueuePartition("wide", number) for number in range(60))
    stalled = asyncio.create_task(
        world.ask(leader, QueueFetchRequest("stalled", "m", wide, 1, 1000, 0))
    )
    await asyncio.sleep(0.05)
    began_s = world.cluster.now_s
    assert await Member(await world.link(leader), "healthy").fetch()
    assert world.cluster.now_s - began_s < 0.2
    await stalled
