"""Batches that are appended together get the results that they would get one by one."""

import asyncio
from random import Random

import pytest

from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.network.connection import Connection
from streambus_broker.network.scheduler import Flow
from streambus_broker.partitions.append import append
from streambus_broker.partitions.node import wait_for_commit
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_protocol import (
    ACKS_ALL,
    ApiKey,
    ErrorCode,
    FrameDecoder,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    decode_message,
    encode_batch,
    encode_frame,
    encode_message,
)
from tests.broker.matrices import diagonal

PRODUCERS, PARTITIONS = 40, 6


class Client(asyncio.Transport):
    """A socket whose requests all arrive in the same iteration of the broker's event loop."""

    def __init__(self, node):
        super().__init__()
        self.connection = Connection(node.server)
        self.connection.transport = self
        self.connection.first_bytes = None  # the handshake settles the protocol
        self.connection.complete_handshake()
        self.decoder, self.responses, self.sent = FrameDecoder(), {}, 0

    def send(self, batches, timeout_ms=30_000):
        self.sent += 1
        body = encode_message(ProduceRequest(ACKS_ALL, timeout_ms, tuple(batches)), 0)
        self.connection.data_received(encode_frame(ApiKey.PRODUCE, 0, 0, self.sent, body))

    def write(self, data):
        for frame in self.decoder.receive(data):
            self.responses[frame.correlation_id] = decode_message(ProduceResponse, frame.body, 0)

    def is_closing(self):
        return False

    def abort(self):
        pass

    def pause_reading(self):
        pass

    def resume_reading(self):
        pass

    async def results(self):
        while len(self.responses) < self.sent:
            await asyncio.sleep(0.01)
        return [each for _, response in sorted(self.responses.items()) for each in response[1]]


def batch_of(producer, sequence):
    return encode_batch(
        [b"%d:%d" % (producer, sequence)] * 2, base_timestamp_ms=1, producer=(producer, 0, sequence)
    )


def requests_of(producer, random, width):
    """Yield five requests, each with the expected error codes."""
    sequences = [0] * PARTITIONS
    for _ in range(5):
        batches, codes = [], []
        for partition in random.sample(range(PARTITIONS), width):
            topic, sequence, code = "t", sequences[partition], 0
            batch = batch_of(producer, sequence)
            match random.randrange(30) if sequence else None:
                case 0:
                    batch = batch_of(producer, sequence - 2)  # a duplicate
                case 1:
                    batch, code = batch_of(producer, sequence + 2), ErrorCode.OUT_OF_ORDER_SEQUENCE
                case 2:
                    batch, code = batch[:-1] + b"?", ErrorCode.CORRUPT_BATCH
                case 3:
                    topic, code = "missing", ErrorCode.UNKNOWN_TOPIC
                case _:
                    sequences[partition] += 2
            batches.append(ProducePartition(topic, partition, batch))
            codes.append(code)
        yield batches, codes


async def start(cluster):
    async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
        await admin.create_topic("t", partitions=PARTITIONS)
    node = cluster.machines[1].broker.node
    return node, [Client(node) for _ in range(PRODUCERS)]


@diagonal
@pytest.mark.parametrize("width", [2, 5])
@pytest.mark.parametrize("seed", range(3))
def test_each_acknowledged_batch_is_stored_once_and_survives_a_power_loss(seed, width):
    cluster, random = SimulatedCluster(seed, brokers=1), Random(seed)

    def check(node, stored):
        for (partition, batch), offset in stored.items():
            assert node.store.read(node.logs["t", partition], offset, 1)[12:] == batch[12:]
        logs = [node.logs["t", each] for each in range(PARTITIONS)]
        assert sum(log.next_offset for log in logs) == 2 * len(stored)
        assert sum(log.size_bytes for log in logs) == sum(len(batch) for _, batch in stored)

    async def program():
        node, clients = await start(cluster)
        expected, stored = {client: [] for client in clients}, {}
        for number, client in enumerate(clients):
            twin = Client(node)  # retries the first request after a reconnection
            for batches, codes in requests_of(number, random, width):
                for each in (client,) if twin.sent else (client, twin):
                    each.send(batches)
                    expected.setdefault(each, []).extend(zip(batches, codes, strict=True))
        assert clients[-1].connection.is_held
        for client, wanted in expected.items():
            for (sent, code), result in zip(wanted, await client.results(), strict=True):
                assert result.error == code
                if not code:
                    assert stored.setdefault(sent[1:], result.base_offset) == result.base_offset
        check(node, stored)
        cluster.kill(1, power_loss=True)
        cluster.start(1)
        await cluster.ready()
        check(cluster.machines[1].broker.node, stored)

    cluster.run(program)


def test_a_failed_write_appends_nothing_and_can_be_retried():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        node, clients = await start(cluster)
        for number, client in enumerate(clients):
            client.send([ProducePartition("t", 0, batch_of(number, 0))])
        held = [client for client in clients if client.connection.is_held]
        disk = cluster.machines[1].disk
        disk.capacity_bytes = 1
        assert len(held) > PRODUCERS // 2
        assert all([(await client.results())[0].error for client in held])
        assert node.logs["t", 0].next_offset == 2 * (PRODUCERS - len(held))
        disk.capacity_bytes = None
        await asyncio.sleep(30)
        for number, client in enumerate(clients):
            client.send([ProducePartition("t", 0, batch_of(number, 0))])
        offsets = [(await client.results())[1].base_offset for client in clients]
        assert sorted(offsets) == list(range(0, 2 * PRODUCERS, 2))

    cluster.run(program)


def test_a_crowd_is_appended_together_even_if_no_sync_is_due():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        node, clients = await start(cluster)
        for _ in clients:
            node.server.scheduler.defer(Flow(credit_s=0), lambda: None)
        assert node.durability.next_sync is None
        for number, client in enumerate(clients):
            client.send([ProducePartition("t", 0, batch_of(number, 0))])
        assert node.logs["t", 0].next_offset == 0
        await asyncio.sleep(0)
        assert node.logs["t", 0].next_offset == 2 * PRODUCERS
        for number, client in enumerate(clients):
            [result] = await client.results()
            assert (result.error, result.base_offset) == (0, 2 * number)

    cluster.run(program)


def request_for_all(sequence):
    return [ProducePartition("t", each, batch_of(1, sequence)) for each in range(PARTITIONS)]


def test_a_failed_write_of_one_request_fails_each_of_its_batches():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        node, (client, *_) = await start(cluster)
        client.send(request_for_all(0))
        await client.results()
        cluster.machines[1].disk.capacity_bytes = 1
        client.send(request_for_all(2))
        assert all(each.error for each in (await client.results())[PARTITIONS:])
        assert [node.logs["t", each].next_offset for each in range(PARTITIONS)] == [2] * PARTITIONS
        cluster.machines[1].disk.capacity_bytes = None
        await asyncio.sleep(30)
        client.send(request_for_all(2))
        retried = (await client.results())[-PARTITIONS:]
        assert {(each.error, each.base_offset) for each in retried} == {(0, 2)}

    cluster.run(program)


def test_a_failing_waiter_does_not_stop_the_other_commits_of_its_sync():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        node, (client, *_) = await start(cluster)
        errors = []
        node.loop.set_exception_handler(lambda _, context: errors.append(context["exception"]))
        node.replica("t", 0).when_committed(2, lambda _: 1 / 0)
        client.send(request_for_all(0), timeout_ms=1000)
        assert [each.error for each in await client.results()] == [0] * PARTITIONS
        assert list(map(type, errors)) == [ZeroDivisionError]

    cluster.run(program)


def test_an_internal_error_in_a_console_request_does_not_stop_syncs():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        _, clients = await start(cluster)
        for number, client in enumerate(clients):
            client.send([ProducePartition("t", 0, batch_of(number, 0))])
        console = LocalConnection(cluster.machines[1].broker, None, "127.0.0.1")
        # A batch that is not bytes raises TypeError in the group, which aborts its connections.
        request = ProduceRequest(ACKS_ALL, 30_000, (ProducePartition("t", 0, [0] * 100),))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await console.request(request, ProduceResponse)
        assert not clients[0].responses[1].partitions[0].error

    cluster.run(program)


def test_a_refused_isr_change_commits_nothing_after_the_leadership_has_ended():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        node, (client, *_) = await start(cluster)
        first, last = node.replica("t", 0), node.replica("t", PARTITIONS - 1)
        former = first.leading
        for each in (first, last):
            each.leading.set_pending_isr({1, 2})  # broker 2 has none of the records
        client.send(request_for_all(0), timeout_ms=200)
        await asyncio.sleep(0.1)
        first.stop_leading("broker 2 now leads the partition")
        former.clear_pending_isr()
        codes = [each.error for each in await client.results()]
        timed_out = ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        assert codes == [ErrorCode.NOT_LEADER, *[0] * (PARTITIONS - 2), timed_out]

    cluster.run(program)


@diagonal
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("isolated_s", "timeout_ms", "code"),
    [
        (0.1, 30_000, 0),
        (0.1, 50, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND),
        (20, 120_000, ErrorCode.NOT_LEADER),
    ],
)
def test_each_batch_of_a_request_gets_its_own_outcome(order, isolated_s, timeout_ms, code):
    cluster = SimulatedCluster(1, brokers=3)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("alone", partitions=15, replication_factor=1)
            await admin.create_topic("copied", partitions=15, replication_factor=3)
        await asyncio.sleep(1)
        node, expected = cluster.machines[1].broker.node, {"alone": 0, "copied": code}
        led = sorted(key for key, log in node.logs.items() if log.leads and key[0] in expected)
        led, client = led[::order], Client(node)
        assert len(led) == 10
        client.send(ProducePartition(*key, batch_of(1, 0)) for key in led)
        await client.results()
        cluster.isolate(1)
        client.send((ProducePartition(*key, batch_of(1, 2)) for key in led), timeout_ms)
        await asyncio.sleep(0.04)
        assert len(client.responses) == 1
        await asyncio.sleep(isolated_s)
        cluster.heal()
        results = (await client.results())[len(led) :]
        assert [each.error for each in results] == [expected[topic] for topic, _ in led]
        assert not any(node.replicas[node.logs[key].partition_id].waiting for key in led)

    cluster.run(program)


def test_an_append_during_a_sync_waits_for_the_next_sync():
    cluster = SimulatedCluster(1, brokers=1)
    machine = cluster.machines[1]

    async def write(node, producer):
        replica = node.replicas[node.logs["t", 0].partition_id]
        end = append(node, replica, batch_of(producer, 0), ACKS_ALL).end_offset
        assert await wait_for_commit(node, replica, end) is None

    async def program():
        node, _ = await start(cluster)
        await asyncio.sleep(1)
        machine.process.thread_s = lambda: 0.1  # the sync thread reports late
        first, tree = machine.process.start(write, node, 1), node.store.tree
        await asyncio.sleep(0.01)
        assert tree.durable_sequence == tree.last_sequence
        assert not first.done()
        machine.sync_delay_s = 0.5
        await machine.process.start(write, node, 2)
        assert tree.durable_sequence == tree.last_sequence

    cluster.run(program)
