"""A request waits for the log of its own coordinator, and for no other."""

import asyncio

from streambus_broker.network.peers import PeerError
from streambus_broker.testing import SimulatedCluster
from streambus_protocol import (
    ApiKey,
    EndTransactionRequest,
    EndTransactionResponse,
    ErrorCode,
    transaction_id,
)
from tests.support.late import carries
from tests.transactions.test_late_markers import Writer, arranged, place


def slow_down(cluster, *brokers):
    cluster.simulation.network.set_distance(*(cluster.machines[n].name for n in brokers), 0.3)


def test_commit_learns_of_an_abort_only_once_it_is_replicated():
    cluster = SimulatedCluster(1)
    writer, sender = Writer(cluster, "t"), cluster.machines[2]
    number = transaction_id(1, 1, writer.coordinator.partition)

    async def end(commit):
        request = EndTransactionRequest(number, commit, True, "", "", ())
        try:
            await sender.broker.quorum.transport.request(1, request, EndTransactionResponse, 5)
        except PeerError as error:
            return error.code

    async def program():
        async with arranged(cluster, writer):
            replica = cluster.machines[1].broker.node.find_replica(*writer.coordinator)
            slow_down(cluster, 1, 3)
            aborting = sender.process.start(end, False)
            await asyncio.sleep(0.05)
            end_offset = replica.stored.log.next_offset
            assert replica.leading.high_watermark < end_offset
            assert await sender.process.start(end, True) == ErrorCode.TRANSACTION_ENDED
            assert replica.leading.high_watermark >= end_offset
            assert await aborting is None

    cluster.run(program, limit_s=60)


def test_description_does_not_wait_for_another_coordinator():
    cluster = SimulatedCluster(1)
    slow, healthy = Writer(cluster, "slow"), Writer(cluster, "healthy")

    async def program():
        async with arranged(cluster, slow, healthy) as admin:
            await place(admin, healthy.coordinator, 1, 2)
            await slow.send(b"v")
            await healthy.send(b"v")
            await admin.describe_transaction(healthy.id)
            slow_down(cluster, 1, 3)
            ending = asyncio.create_task(slow.end(commit=True))
            await asyncio.sleep(0.05)
            began_s = cluster.now_s
            await admin.describe_transaction(healthy.id)
            assert cluster.now_s - began_s < 0.1
            await ending

    cluster.run(program, limit_s=60)


def test_hanging_check_does_not_wait_for_another_coordinator():
    cluster = SimulatedCluster(1)
    first, second = Writer(cluster, "first"), Writer(cluster, "second")

    async def program():
        async with arranged(cluster, first, second) as admin:
            await place(admin, second.coordinator, 3, 1, 2)
            await first.send(b"v")
            await second.send(b"v")
            checks = [
                cluster.simulation.network.delay_next(
                    carries(ApiKey.CHECK_TRANSACTIONS, target=cluster.machines[n].name)
                )
                for n in (1, 3)
            ]
            while not any(each.caught for each in checks):
                await asyncio.sleep(0.1)
            await asyncio.sleep(0.1)
            assert all(each.caught for each in checks)

    cluster.run(program, limit_s=60)
