"""A request between brokers changes nothing if it arrives after its sender has given up."""

import asyncio

import pytest

from streambus_broker.controller.commands import DeleteTopic
from streambus_broker.errors import UncertainError
from streambus_broker.network.peers import PeerError
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import (
    ApiKey,
    BackupPauseRequest,
    BackupPauseResponse,
    ErrorCode,
    LinkOffsetsRequest,
    LinkResponse,
)
from tests.cluster.hosts import PORT
from tests.support.late import carries


@pytest.mark.parametrize("fault", ["stalled connection", "partition"])
def test_late_deletion_spares_the_recreated_topic(fault):
    cluster = SimulatedCluster(1, broker_timeout_ms=20_000)

    async def program():
        sender, _, controller = sorted(
            cluster.machines.values(), key=lambda each: each.broker.quorum.is_controller
        )

        async def delete():
            with pytest.raises(UncertainError):
                await sender.broker.quorum.propose(DeleteTopic("t"))

        async with AsyncAdmin(f"{controller.name}:{PORT}", random=cluster.random) as admin:
            await admin.create_topic("t", partitions=1)
            network = cluster.simulation.network
            delay = network.delay_next(
                carries(ApiKey.RAFT_MESSAGES, source=sender.name, target=controller.name)
            )
            if fault == "partition":  # no newer connection supersedes the stalled one
                network.block(controller.name, sender.name)
            await sender.process.start(delete)
            await admin.delete_topic("t")
            await admin.create_topic("t", partitions=1)
            await asyncio.sleep(1)
            assert delay.caught
            delay.release()
            await asyncio.sleep(1)
            cluster.heal()
            await asyncio.sleep(3)
            assert "t" in controller.broker.node.state.topics
            await sender.process.start(sender.broker.quorum.propose, DeleteTopic("t"))
            assert "t" not in controller.broker.node.state.topics

    cluster.run(program, limit_s=120)


def test_late_fetch_leaves_the_followers_new_session_alone():
    cluster = SimulatedCluster(1)

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            await producer.send("t", b"first")
            leader = cluster.machines[(await admin.describe_topic("t")).partitions[0].leader]
            delay = cluster.simulation.network.delay_next(
                carries(ApiKey.REPLICA_FETCH, target=leader.name)
            )
            await asyncio.sleep(1)
            delay.transport.fail(ConnectionResetError())
            await producer.send("t", b"second")
            sessions = leader.broker.node.fetch_sessions._sessions
            before = dict(sessions)
            delay.release()
            await asyncio.sleep(0.5)
            assert len(before) == 2
            assert sessions == before

    cluster.run(program, limit_s=120)


@pytest.mark.parametrize("next_controller", [1, 2])
def test_late_resume_does_not_end_the_next_commit_pause(next_controller):
    cluster = SimulatedCluster(1)

    async def pause(sender, duration_ms):
        transport = cluster.machines[sender].broker.quorum.transport
        await transport.request(
            3, BackupPauseRequest(sender, duration_ms), BackupPauseResponse, 0.1
        )

    async def resume():
        with pytest.raises(PeerError):
            await pause(1, 0)

    async def program():
        delay = cluster.simulation.network.delay_next(carries(ApiKey.BACKUP_PAUSE))
        await cluster.machines[1].process.start(resume)
        assert delay.caught
        if next_controller == 1:
            await asyncio.sleep(4)  # it reconnects
        await cluster.machines[next_controller].process.start(pause, next_controller, 2000)
        delay.release()
        began_s = cluster.now_s
        await cluster.machines[3].broker.coordinators.commit_gate.wait_open()
        assert cluster.now_s - began_s > 1.5

    cluster.run(program, limit_s=60)


def test_only_the_controller_may_store_a_links_offsets():
    cluster = SimulatedCluster(1)

    async def program():
        former, receiver, controller = sorted(
            cluster.machines.values(), key=lambda each: each.broker.quorum.is_controller
        )

        async def store(sender):
            quorum, target = sender.broker.quorum, receiver.broker.quorum.node_id
            request = LinkOffsetsRequest(quorum.node_id, 0, (), (), ())
            try:
                return (await quorum.transport.request(target, request, LinkResponse, 1)).error
            except PeerError as error:
                return error.code

        assert await former.process.start(store, former) == ErrorCode.NOT_CONTROLLER
        assert await controller.process.start(store, controller) == ErrorCode.NONE

    cluster.run(program, limit_s=60)
