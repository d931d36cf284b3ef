"""A marker ends only its own transaction, and waits only for its own partition."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from streambus_broker.errors import RefusedError
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_protocol import (
    COORDINATION_TOPIC,
    ApiKey,
    BatchFlags,
    FrameDecoder,
    ProducerStamp,
    WriteMarkersRequest,
    coordination_partition,
    decode_message,
    kafka,
)
from streambus_protocol.kafka.messages import add_partitions_to_txn, produce
from streambus_protocol.kafka.messages.end_txn import EndTxnRequest
from streambus_protocol.kafka.messages.init_producer_id import InitProducerIdRequest
from tests.broker.matrices import diagonal
from tests.cluster.hosts import PORT
from tests.support.late import carries


class Writer:
    """A Kafka producer that has one epoch for all its transactions, and writes to one topic."""

    def __init__(self, cluster, name):
        self.cluster, self.name, self.id, self.sequence = cluster, name, -1, 0
        self.partition = TopicPartition(name, 0)
        self.coordinator = TopicPartition(COORDINATION_TOPIC, coordination_partition(name))

    async def ask(self, where, request, error_of=lambda response: response.error_code):
        [api] = [
            each for each in kafka.APIS.values() if f"{each.name}Request" == type(request).__name__
        ]
        while True:
            leader = self.cluster.machines[1].broker.node.state.partition(*where).leader
            reader, writer = await asyncio.open_connection(self.cluster.machines[leader].name, PORT)
            try:
                writer.write(kafka.encode_request(request, 3, 1, "test"))
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
            finally:
                writer.close()
            _, response = kafka.decode_response(api.response, frame, 3)
            if not error_of(response):
                return response
            await asyncio.sleep(0.1)

    async def send(self, value):
        if self.id < 0:
            self.id = (
                await self.ask(self.coordinator, InitProducerIdRequest(self.name, 600_000))
            ).producer_id
        request = add_partitions_to_txn.AddPartitionsToTxnRequest(
            v3_and_below_transactional_id=self.name,
            v3_and_below_producer_id=self.id,
            v3_and_below_topics=(add_partitions_to_txn.AddPartitionsToTxnTopic(self.name, (0,)),),
        )
        await self.ask(
            self.coordinator, request, lambda got: got.results_by_topic_v3_and_below[0][1][0][1]
        )
        batch = kafka.encode_record_batch(
            [value],
            base_timestamp_ms=self.cluster.machines[1].broker.node.clock_ms(),
            flags=BatchFlags.TRANSACTIONAL,
            producer=ProducerStamp(self.id, 0, self.sequence),
        )
        self.sequence += 1
        data = produce.TopicProduceData(
            self.name, partition_data=(produce.PartitionProduceData(0, batch),)
        )
        request = produce.ProduceRequest(self.name, -1, 30_000, (data,))
        await self.ask(
            self.partition, request, lambda got: got.responses[0].partition_responses[0].error_code
        )

    async def end(self, *, commit):
        await self.ask(self.coordinator, EndTxnRequest(self.name, self.id, 0, commit))


async def place(admin, where, *replicas):
    await admin.reassign({where: replicas})
    await asyncio.sleep(1)
    await admin.elect_leaders()
    await asyncio.sleep(0.5)


@asynccontextmanager
async def arranged(cluster, *writers):
    """Have broker 1 coordinate, and broker 2 lead."""
    async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
        await admin.reset_group("creates the coordination log", {})
        for each in writers:
            await admin.create_topic(each.name, partitions=1)
            await place(admin, each.coordinator, 1, 2, 3)
            await place(admin, each.partition, 2, 1, 3)
        yield admin


@diagonal
@pytest.mark.parametrize("commit", [False, True])
@pytest.mark.parametrize("change", ["none", "leader", "coordinator", "restart"])
def test_late_marker_leaves_the_next_transaction_alone(change, commit):
    cluster = SimulatedCluster(1)
    writer, held = Writer(cluster, "t"), []
    is_marker = carries(ApiKey.WRITE_MARKERS, target=cluster.machines[2].name)

    def hold(source, target, data):
        if is_marker(source, target, data):
            held.extend(FrameDecoder().receive(data))
        return bool(held)

    async def program():
        async with arranged(cluster, writer) as admin:
            await writer.send(b"first")
            delay = cluster.simulation.network.delay_next(hold)
            ending = asyncio.create_task(writer.end(commit=commit))
            await asyncio.sleep(0.1)
            assert delay.caught
            moved = {"leader": writer.partition, "coordinator": writer.coordinator}.get(change)
            if moved:  # so broker 2 never sees a retry from broker 1
                cluster.simulation.network.partition(*(cluster.machines[n].name for n in (1, 2)))
                await place(admin, moved, 3, 1, 2)
            await ending
            cluster.heal()
            if change == "restart":
                cluster.kill(1)
                cluster.start(1)
            await asyncio.sleep(3)
            await cluster.ready()
            await place(admin, writer.partition, 2, 1, 3)
            await place(admin, writer.coordinator, 1, 2, 3)
            await writer.send(b"second")
            delay.release()
            await asyncio.sleep(0.1)
            copy = decode_message(WriteMarkersRequest, held[0].body, held[0].version)
            leader = cluster.machines[2]
            with suppress(RefusedError):  # the same request again, apart from its connection
                await leader.process.start(leader.broker.coordinators.markers.serve, copy)
            await writer.end(commit=not commit)
        async with AsyncConsumer(
            cluster.address, "t", start="earliest", random=cluster.random
        ) as consumer:
            return [each.value for each in await consumer.poll(timeout=3)]

    assert cluster.run(program, limit_s=120) == [b"first" if commit else b"second"]


def test_unavailable_partition_delays_no_other_marker():
    cluster = SimulatedCluster(1)
    fragile, healthy = Writer(cluster, "fragile"), Writer(cluster, "healthy")

    async def program():
        async with arranged(cluster, fragile, healthy) as admin:
            await place(admin, fragile.partition, 2, 3)
            await fragile.send(b"waits")
            cluster.kill(3)
            await asyncio.sleep(5)
            ending = asyncio.create_task(fragile.end(commit=True))
            await asyncio.sleep(0.2)
            began_s = cluster.now_s
            for _ in range(10):
                await healthy.send(b"passes")
                await healthy.end(commit=True)
            assert cluster.now_s - began_s < 0.8
            assert not ending.done()
            cluster.start(3)
            await ending

    cluster.run(program, limit_s=60)


def test_marker_is_confirmed_in_a_slow_partition_whose_log_keeps_growing():
    cluster = SimulatedCluster(1)
    writer = Writer(cluster, "t")

    async def program():
        async with (
            arranged(cluster, writer),
            AsyncProducer(cluster.address, acks=1, random=cluster.random) as other,
        ):
            await writer.send(b"slow")
            cluster.simulation.network.set_distance(
                *(cluster.machines[n].name for n in (2, 3)), 0.3
            )
            ending = asyncio.create_task(writer.end(commit=True))
            for _ in range(100):
                await other.send("t", b"plain")
                await asyncio.sleep(0.02)
            assert ending.done()
            await ending

    cluster.run(program, limit_s=60)
