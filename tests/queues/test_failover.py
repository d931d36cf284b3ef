"""Queues while leaders, clocks and links between brokers fail."""

import asyncio

import anyio
import pytest

from streambus_broker.testing import Faults
from streambus_client.errors import AcknowledgeError
from streambus_protocol import Acknowledgement, QueueAcknowledgeRequest
from tests.queues.raw import DAY_MS, RELEASE, RENEW, ask, offsets, simulate, simulated
from tests.queues.test_consumer import member as member_of
from tests.queues.test_consumer import until


def node_of(world, node_id):
    return world.cluster.machines[node_id].broker.node


@simulated(brokers=1)
async def test_records_beyond_a_lagging_watermark_are_not_taken_for_deleted(world):
    await world.send(10)
    member = await world.create()
    await member.ack(await member.fetch(1))
    node_of(world, 1).logs["jobs", 0].high_watermark = 0  # as at a new leader
    await world.configure(order="key")  # reloads the state
    assert offsets(await member.fetch(1)) == [1]


@simulated()
async def test_deposed_leader_confirms_no_renewal(world):
    await world.send(1)
    member, deposed = await world.create(), world.cluster.machines[world.leader()]
    assert await member.fetch()
    for other in world.cluster.machines.values():
        world.cluster.simulation.network.block(deposed.name, other.name)
        world.cluster.simulation.network.block(other.name, deposed.name)
    while world.leader() == deposed.node_id:
        await asyncio.sleep(0.1)
    await world.status()
    assert await (await world.member()).fetch()
    renewal = Acknowledgement("jobs", 0, 0, 1, int(RENEW), 1, -1, None)
    request = QueueAcknowledgeRequest(world.group, "m", (renewal,), closing=False)
    assert (await ask(member.link, request)).results[0].error


@simulated()
async def test_late_keepalive_response_shortens_no_backoff(world):
    await world.send(1)
    member, node = await world.create(), node_of(world, world.leader())
    jobs, began_ms = await member.fetch(), world.now_ms
    node.time.adopt(node.time.report().shifted(-800))
    await member.ack(jobs, RELEASE, 3000)
    assert await member.fetch(wait_ms=5000)
    assert 3000 <= world.now_ms - began_ms < 3100


@pytest.mark.parametrize("skew_ms", [-600_000, 600_000])
def test_delay_ends_on_time_with_one_wrong_clock_and_a_dead_controller(skew_ms):
    async def scenario(world):
        due_ms = world.now_ms + 15_000
        await world.send(1, due_ms=lambda _: due_ms)
        await world.create()
        machines = world.cluster.machines.values()
        wrong, _, controller = sorted(machines, key=lambda each: each.broker.quorum.is_controller)
        wrong.process.clock_skew_ms = skew_ms
        await asyncio.sleep(1)
        world.cluster.kill(controller.node_id)
        await asyncio.sleep(8)
        assert await (await world.member()).fetch(wait_ms=10_000)
        assert 0 <= world.now_ms - due_ms < 100

    simulate(scenario)


@simulated(request_bytes_max=64 * 1024)
async def test_state_larger_than_a_client_request_is_stored(world):
    world.cluster.simulation.network.use(Faults(split_probability=1.0))  # as TCP would
    await world.send(20_000, due_ms=lambda _: world.now_ms + DAY_MS)
    await world.send(1)
    member = await world.create()
    assert await member.drain() == [20_000]


@simulated()
async def test_handler_that_outlasts_all_attempts_learns_that_its_commit_failed(world):
    await world.send(1)
    await world.create(retry_wait_ms=0, attempts_max=3)
    outcomes = []

    async def handle(record):
        with anyio.CancelScope(shield=True):
            await asyncio.sleep(5)
            queue.done(record)
            outcomes.extend(await asyncio.gather(queue.commit(), return_exceptions=True))

    async with member_of(world, handler_timeout_ms=500) as queue, queue.running(handle, workers=3):
        await until(lambda: outcomes, timeout_s=10)
    assert list(map(type, outcomes)) == [AcknowledgeError]
