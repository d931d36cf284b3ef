"""Every kind of session expires on time on a busy broker, and outlives a pause of the broker."""

import asyncio
from functools import partial

import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream

from streambus_broker.kafka.group.classic import ClassicGroup, JoinRequest
from streambus_protocol import GroupHeartbeatRequest, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    consumer_group_heartbeat,
    init_producer_id,
    join_group,
    share_group_heartbeat,
    sync_group,
)
from streambus_protocol.kafka.messages.add_offsets_to_txn import AddOffsetsToTxnRequest
from tests.queues import raw
from tests.queues.raw import simulate, simulated

Heartbeat = consumer_group_heartbeat.ConsumerGroupHeartbeatRequest


async def ask(world, request, version=1):
    """Send a Kafka request on a connection of its own."""
    [api] = [api for api in kafka.APIS.values() if f"{api.name}Request" == type(request).__name__]
    async with await anyio.connect_tcp(world.cluster.machines[1].name, 9092) as stream:
        await stream.send(kafka.encode_request(request, version, 1, "test"))
        read = BufferedByteReceiveStream(stream).receive_exactly
        frame = await read(int.from_bytes(await read(4)))
    return kafka.decode_response(api.response, frame, version)[1]


def coordinator(world):
    return world.cluster.machines[1].broker.coordinators.for_group("g")


def has_members(world):
    group = coordinator(world).shard.groups["g"]
    return bool(group.members or group.classic)


# Each of these begins a session, falls silent, and returns a check that the session still exists.


async def native(world):
    request = GroupHeartbeatRequest(
        "g", "consumer", "m", 1, True, False, None, "test", None, ("jobs",), (), (), (), True, 0, 0
    )
    await raw.ask(await world.link(1), request)
    return partial(has_members, world)


async def classic(world):
    protocols = (join_group.JoinGroupRequestProtocol("range", b""),)
    told = await ask(world, join_group.JoinGroupRequest("g", 8000, 8000, "", None, "x", protocols))
    await ask(world, sync_group.SyncGroupRequest("g", told.generation_id, told.member_id))
    return partial(has_members, world)


async def kip848(world):
    await ask(world, Heartbeat("g", "m", 0, None, None, 300_000, ("jobs",), None, None, ()))
    return partial(has_members, world)


async def share(world):
    await ask(world, share_group_heartbeat.ShareGroupHeartbeatRequest("g", "m", 0, None, ("jobs",)))
    return partial(has_members, world)


async def lock(world):
    holder = await world.create(lock_duration_ms=7000, retry_wait_ms=0)
    await world.send(1)
    assert await holder.fetch()
    other = await world.member()

    async def take_over():
        while not await other.fetch(wait_ms=20_000):
            pass

    waiting = asyncio.create_task(take_over())
    return lambda: not waiting.done()


async def transaction(world):
    told = await ask(world, init_producer_id.InitProducerIdRequest("p", 12_000))
    request = AddOffsetsToTxnRequest("p", told.producer_id, told.producer_epoch, "g")
    assert not (await ask(world, request)).error_code
    return lambda: not world.cluster.machines[1].broker.coordinators.markers.timed_out


TIMEOUTS_S = {native: 10, classic: 8, kip848: 45, share: 45, lock: 7, transaction: 12}


async def block(process, seconds):
    """Block a process, then let it run one iteration of its event loop."""
    process.pause()
    await asyncio.sleep(seconds)
    process.resume()
    await asyncio.sleep(0)


async def lifetime_s(world, exists, iteration_s=0.05, node_id=1):
    began_s = anyio.current_time()
    while exists() and anyio.current_time() < began_s + 100:
        await block(world.cluster.machines[node_id].process, iteration_s)
    return anyio.current_time() - began_s


@pytest.mark.parametrize("begin", TIMEOUTS_S)
def test_session_expires_on_time_under_load(begin):
    async def scenario(world):
        assert -0.3 < await lifetime_s(world, await begin(world), 0.4) - TIMEOUTS_S[begin] < 2

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("begin", TIMEOUTS_S)
def test_broker_pause_does_not_count(begin):
    async def scenario(world):
        exists = await begin(world)
        await block(world.cluster.machines[1].process, 50)
        assert -1.3 < await lifetime_s(world, exists) - TIMEOUTS_S[begin] < 0.5

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("begin", [native, kip848, share])
def test_new_coordinator_grants_the_whole_timeout(begin):
    async def scenario(world):
        exists = await begin(world)
        world.cluster.kill(1)
        world.cluster.start(1)
        await world.cluster.ready()
        assert await lifetime_s(world, exists) == pytest.approx(TIMEOUTS_S[begin], abs=1)

    simulate(scenario, brokers=1)


@simulated(broker_timeout_ms=1800)
async def test_busy_controller_fences_only_the_silent_broker(world):
    machines = world.cluster.machines
    silent, _, busy = sorted(machines, key=lambda each: machines[each].broker.quorum.is_controller)
    state = machines[busy].broker.node.state
    others = {each: epoch for each, epoch in state.registrations.items() if each != silent}
    machines[silent].process.pause()
    assert 1.6 < await lifetime_s(world, lambda: silent in state.registrations, 0.05, busy) < 3
    assert state.registrations == others


@pytest.mark.parametrize("wait_s", [0, 1])
def test_new_topic_is_divided_before_the_other_members_send_heartbeats(wait_s):
    async def scenario(world):
        epochs = {}
        for name, topics, pattern in ("a", (), "n.*"), ("b", (), "ne."), ("c", ("new",), None):
            told = await ask(
                world, Heartbeat("g", name, 0, None, None, 9, topics, pattern, None, ())
            )
            epochs[name] = told.member_epoch
        await asyncio.sleep(1)
        await world.admin.create_topic("new", partitions=12)
        await asyncio.sleep(wait_s)
        for name, epoch in epochs.items():
            told = await ask(world, Heartbeat("g", name, epoch))
            assert [len(each.partitions) for each in told.assignment[0]] == [4]

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("syncs", ["leader", "follower"])
def test_member_that_never_syncs_is_removed_at_the_rebalance_timeout(syncs):
    group, responses = ClassicGroup(), []
    for name in ("leader", "follower"):
        request = JoinRequest("", None, "", "", 30, 5, "x", {"range": b""})
        group.join(request, 0, responses.append, new_id=name, asks_twice=False)
    group.tick(1)
    group.sync(syncs, 1, {}, 1, responses.append)
    assert [group.heartbeat(name, 1, 5) for name in group.members] == [0, 0]
    assert group.next_deadline() == 6
    group.tick(6)
    assert list(group.members) == [syncs]
    assert group.heartbeat(syncs, 1, 6) == Code.REBALANCE_IN_PROGRESS
