"""A member stays in its group while its heartbeats wait behind the same connection's records."""

import asyncio
from contextlib import closing

import pytest

from streambus_broker.coordinators.group.sessions import backlog_grace_until
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import heartbeat, join_group, sync_group
from streambus_protocol.kafka.messages.consumer_group_heartbeat import ConsumerGroupHeartbeatRequest
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from streambus_protocol.kafka.messages.share_group_heartbeat import ShareGroupHeartbeatRequest

RESPONSES = {f"{api.name}Request": api.response for api in kafka.APIS.values()}


async def join_classic(ask):
    protocols = (join_group.JoinGroupRequestProtocol("range", b""),)
    told = await ask(join_group.JoinGroupRequest("g", 45_000, 45_000, "", None, "x", protocols))
    await ask(sync_group.SyncGroupRequest("g", told.generation_id, told.member_id))
    return heartbeat.HeartbeatRequest("g", told.generation_id, told.member_id)


async def join_consumer(ask):
    request = ConsumerGroupHeartbeatRequest(
        "g", "m", 0, rebalance_timeout_ms=1000, subscribed_topic_names=("t",), topic_partitions=()
    )
    return request._replace(member_epoch=(await ask(request)).member_epoch)


async def join_share(ask):
    request = ShareGroupHeartbeatRequest("g", "m", 0, subscribed_topic_names=("t",))
    return request._replace(member_epoch=(await ask(request)).member_epoch)


@pytest.mark.parametrize("join", [join_classic, join_consumer, join_share])
def test_session_expires_only_while_the_broker_reads_the_connection(join):
    cluster = SimulatedCluster(brokers=1)

    async def program():
        async def ask(request):
            writer.write(kafka.encode_request(request, 1, 1, "test"))
            frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
            return kafka.decode_response(RESPONSES[type(request).__name__], frame, 1)[1]

        async with AsyncAdmin(cluster.address) as admin:
            await admin.create_topic("t")
        reader, writer = await asyncio.open_connection(cluster.machines[1].name, 9092)
        with closing(writer):
            await ask(FindCoordinatorRequest("g"))
            await asyncio.sleep(1)
            beat = await join(ask)
            (connection,) = cluster.machines[1].broker.node.server.connections
            for _ in range(50):  # as each request of a backlog pauses it
                connection.pause_for(10)
                await asyncio.sleep(1)
            assert (await ask(beat)).error_code == Code.NONE
            await asyncio.sleep(45.1)
            assert (await ask(beat)).error_code == Code.UNKNOWN_MEMBER_ID

    cluster.run(program)


def test_grace_ends_two_minutes_after_the_last_heartbeat():
    assert [backlog_grace_until(0, now_s) for now_s in (50, 500)] == [51, 120]
