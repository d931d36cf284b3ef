"""A waiting consumer gets records without further requests, and no change waits for its fetch."""

import asyncio
import time
from contextlib import asynccontextmanager, nullcontext

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_protocol import PUSH_BYTES_MAX, ClientQuota, ErrorCode
from tests.client.both import maybe_await, run_on
from tests.support.simulated_racks import Racks

WAIT_MS, PROMPT_S = 30_000, 10
SHELLS = pytest.mark.parametrize("shell", ["blocking", "asyncio"])


class Pair:
    """A producer and a consumer of one topic, of either kind."""

    def __init__(self, topic, producer, consumer):
        self.topic = topic
        self.producer = producer
        self.consumer = consumer
        self.fetcher = consumer._core.fetcher

    async def send(self, value, partition=0):
        return await maybe_await(self.producer.send(self.topic, value, partition=partition))

    async def read(self, count=1, timeout=PROMPT_S):
        values = []
        while len(values) < count and (
            records := await maybe_await(self.consumer.poll(count - len(values), timeout))
        ):
            values += [record.value for record in records]
        return values

    async def stand(self):
        """Pass records until the consumer's fetch stands."""
        for _ in range(100):
            await self.send(b"first")
            assert await self.read() == [b"first"]
            if self.fetcher.standing:
                return
        pytest.fail("no fetch stands")


@asynccontextmanager
async def standing(clients, address, topic, **options):
    options = {"start": "earliest", "fetch_wait_ms": WAIT_MS} | options
    async with (
        clients.producer(address, acks=1) as producer,
        clients.consumer(address, topic, **options) as consumer,
    ):
        pair = Pair(topic, producer, consumer)
        await pair.stand()
        yield pair


@SHELLS
def test_seek_ends_the_wait_and_drops_earlier_pushes(address, new_topic, shell):
    topic = new_topic(partitions=2)

    async def scenario(clients):
        async with standing(clients, address, topic) as pair:
            offset = (await pair.send(b"second")).offset
            await maybe_await(pair.consumer.seek(topic, 0, offset - 1))
            assert await pair.read(2) == [b"first", b"second"]
            await pair.stand()
            await maybe_await(pair.consumer.seek(topic, 0, offset))  # no record ends this wait
            assert await pair.read() == [b"second"]

    run_on(shell, scenario)


@SHELLS
def test_pause_withholds_pushes_and_resume_loses_none(address, new_topic, shell):
    topic = new_topic(partitions=2)
    where = TopicPartition(topic, 0)

    async def scenario(clients):
        async with standing(clients, address, topic) as pair:
            await pair.send(b"a")
            await maybe_await(pair.consumer.pause(where))
            await pair.send(b"b")
            await pair.send(b"other", partition=1)
            assert await pair.read() == [b"other"]
            assert await pair.read(timeout=0.1) == []
            await pair.send(b"other", partition=1)
            assert await pair.read() == [b"other"]
            await maybe_await(pair.consumer.resume(where))
            assert await pair.read(2) == [b"a", b"b"]

    run_on(shell, scenario)


@SHELLS
def test_new_assignment_ends_the_wait_and_drops_the_lost_partition(address, new_topic, shell):
    topic, other = new_topic(), new_topic()

    async def scenario(clients):
        async with standing(clients, address, topic) as pair:
            await maybe_await(pair.producer.send(other, b"gained"))
            await pair.send(b"lost")
            await maybe_await(pair.consumer.assign([(other, 0)]))
            assert await pair.read() == [b"gained"]
            assert await pair.read(timeout=0.1) == []

    run_on(shell, scenario)


@SHELLS
def test_records_of_any_size_arrive_once_and_in_order(address, new_topic, shell):
    topic = new_topic(partitions=2)
    sizes = [1, PUSH_BYTES_MAX, 2, 3, 100_000, *range(PUSH_BYTES_MAX - 80, PUSH_BYTES_MAX, 4)]
    values = [bytes([index]) * size for index, size in enumerate(sizes)]

    async def scenario(clients):
        async with standing(clients, address, topic) as pair:
            for value in values:
                await pair.send(value)
                assert await pair.read() == [value]
            await pair.stand()
            for value in reversed(values):
                await pair.send(value)
            assert await pair.read(len(values)) == values[::-1]

    run_on(shell, scenario)


def simulate(scenario, brokers=1, **options):
    """Run a scenario with a standing fetch at the leader of the topic "t"."""
    cluster = SimulatedCluster(1, brokers=brokers)
    options = {"start": "earliest", "fetch_wait_ms": WAIT_MS, "random": cluster.random} | options

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=brokers)
            async with AsyncConsumer(cluster.address, "t", **options) as consumer:
                pair = Pair("t", producer, consumer)
                await pair.send(b"first")
                assert await pair.read(timeout=30) == [b"first"]
                [partition] = (await admin.describe_topic("t")).partitions
                pair.cluster = cluster
                pair.admin = admin
                pair.broker = cluster.machines[partition.leader].broker
                await scenario(pair)

    cluster.run(program, limit_s=200)


def session_of(pair):
    [session] = pair.broker.node.consumer_sessions.sessions
    return session


@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize("group", [None, "g"])
def test_one_request_serves_many_records(brokers, group):
    async def scenario(pair):
        await pair.stand()
        before = session_of(pair).epoch
        for number in range(50):
            await pair.send(b"%d" % number)
            assert await pair.read() == [b"%d" % number]
        assert session_of(pair).epoch - before <= 8
        [position] = pair.consumer.health().positions
        assert (position.position, position.obstacle) == (position.end, "at end")

    simulate(scenario, brokers, group=group)


@pytest.mark.parametrize(
    ("prefetch_bytes_max", "count_max"), [(2 * PUSH_BYTES_MAX, 3), (2**24, 129)]
)
def test_slow_reader_gets_a_bounded_number_of_pushes(prefetch_bytes_max, count_max):
    async def scenario(pair):
        await pair.stand()
        connection = session_of(pair).connection
        values = [b"%04d" % number * 100 for number in range(count_max + 20)]
        for value in values:
            await pair.send(value)
        [fetch] = pair.consumer._in_flight.values()
        assert fetch.reply.done
        assert 0 < len(fetch.reply.pushes) < count_max
        assert not connection.pending
        assert await pair.read(len(values)) == values

    simulate(scenario, prefetch_bytes_max=prefetch_bytes_max)


def test_consumer_may_close_as_soon_as_a_push_has_resumed_it(address, new_topic):
    async def scenario():
        topic = new_topic()
        async with AsyncProducer(address, acks=1) as producer:
            async with AsyncConsumer(address, topic, start="earliest") as consumer:
                pair = Pair(topic, producer, consumer)
                await pair.stand()
                sent = asyncio.create_task(pair.send(b"last"))
                assert await pair.read() == [b"last"]
            await sent

    asyncio.run(scenario())


def test_blocked_connection_gets_no_push():
    async def scenario(pair):
        await pair.stand()
        connection = session_of(pair).connection
        connection.pause_writing()
        await pair.send(b"late")
        await asyncio.sleep(0.01)
        assert not connection.pending
        connection.resume_writing()
        assert await pair.read() == [b"late"]

    simulate(scenario)


def test_expired_login_gets_no_push():
    async def scenario(pair):
        await pair.stand()
        connection = session_of(pair).connection
        connection.expire_session()
        await pair.send(b"late")
        await asyncio.sleep(0.01)
        [fetch] = pair.consumer._in_flight.values()
        assert fetch.reply.done
        assert not fetch.reply.pushes

    simulate(scenario)


def test_no_fetch_stands_without_prefetching():
    async def scenario(pair):
        for _ in range(5):
            await pair.send(b"v")
            assert await pair.read() == [b"v"]
            assert not pair.consumer._in_flight

    simulate(scenario, prefetch_bytes_max=0)


def test_new_quota_ends_the_pushes():
    async def scenario(pair):
        await pair.stand()
        quota = ClientQuota({"client-id": None}, {"consumer_byte_rate": "100000"})
        await pair.admin.alter_client_quotas([quota])
        for _ in range(5):
            await pair.send(b"v")
            assert await pair.read() == [b"v"]
            assert not pair.fetcher.standing

    simulate(scenario)


@pytest.mark.parametrize("commits", [True, False])
def test_open_transaction_is_not_pushed_and_shows_in_health(commits):
    async def scenario(pair):
        await pair.stand()
        with pytest.raises(KeyError) if not commits else nullcontext():
            async with pair.producer.transaction() as transaction:
                await transaction.send("t", b"inside")
                await transaction._client._flush(None)  # a producer holds small transactions back
                assert await pair.read(timeout=5) == []
                [position] = pair.consumer.health().positions
                assert position.obstacle == "open transaction"
                if not commits:
                    raise KeyError
        await pair.send(b"after")
        assert await pair.read(2, timeout=2) == [b"inside", b"after"][not commits :]

    simulate(scenario, fetch_wait_ms=500)


@pytest.mark.parametrize("is_blocked", [False, True])
def test_open_transaction_does_not_end_the_wait(is_blocked):
    async def scenario(pair):
        await pair.stand()
        session = session_of(pair)
        standing = session.push
        assert standing is not None
        session.connection.account.is_blocked = is_blocked
        async with pair.producer.transaction() as transaction:
            await transaction.send("t", b"inside")
            await transaction._client._flush(None)
            assert session.due
            assert session.push is standing
            session.connection.account.is_blocked = False
        assert await pair.read() == [b"inside"]

    simulate(scenario)


def test_lost_leadership_ends_the_wait():
    async def scenario(pair):
        await pair.stand()
        node_id = pair.broker.node.config.node_id
        connection = session_of(pair).connection
        pair.cluster.isolate(node_id)
        await asyncio.sleep(8)
        pair.cluster.heal()
        await asyncio.sleep(5)
        assert not connection.pending
        await pair.send(b"later")
        assert await pair.read() == [b"later"]

    simulate(scenario, 3)


def test_deleted_topic_ends_the_wait():
    async def scenario(pair):
        await pair.stand()
        connection = session_of(pair).connection
        await pair.admin.delete_topic("t")
        await asyncio.sleep(0.1)
        assert not connection.pending

    simulate(scenario)


def test_follower_pushes_to_a_consumer_in_its_rack():
    cluster = Racks("a b c")

    async def scenario(admin):
        leader = (await admin.describe_topic("t")).partitions[0].leader
        follower = leader % 3 + 1
        options = {"client_rack": "abc"[follower - 1], "random": cluster.random}
        async with (
            AsyncProducer(cluster.address, random=cluster.random) as producer,
            AsyncConsumer(cluster.address, **options) as consumer,
        ):
            await maybe_await(consumer.assign([("t", 0)]))
            pair = Pair("t", producer, consumer)
            assert await pair.read(timeout=2) == []
            await pair.stand()
            assert list(pair.fetcher.standing) == [follower]
            cluster.kill(follower)
            await pair.send(b"from the leader")
            assert await pair.read() == [b"from the leader"]

    cluster.play(scenario)


def test_error_in_a_push_is_sent_as_the_response():
    async def scenario(pair):
        await pair.stand()
        [entry] = session_of(pair).entries
        topic, partition, offset, leader_epoch, bytes_max = entry.wanted
        entry.wanted = topic, partition, offset, leader_epoch + 1, bytes_max
        await pair.send(b"later")
        await asyncio.sleep(0.01)
        [fetch] = pair.consumer._in_flight.values()
        [result] = fetch.reply.message().partitions
        assert result.error == ErrorCode.UNKNOWN_LEADER_EPOCH
        assert await pair.read() == [b"later"]

    simulate(scenario)


@SHELLS
def test_record_that_ends_a_standing_fetch_does_not_wait_for_the_next(address, new_topic, shell):
    topic = new_topic()

    async def scenario(clients):
        async with standing(clients, address, topic) as pair:
            for number in range(40):
                await pair.send(b"%d" % number)
                began_s = time.monotonic()
                assert await pair.read() == [b"%d" % number]
                assert time.monotonic() - began_s < PROMPT_S

    run_on(shell, scenario)


def test_each_record_is_pushed_once():
    async def scenario(pair):
        await pair.stand()
        for _ in range(3):
            await pair.send(bytes(1000))
        await asyncio.sleep(0.01)
        [fetch] = pair.consumer._in_flight.values()
        assert [len(each.batches) // 1000 for each in fetch.reply.pushes] == [1, 1, 1]

    simulate(scenario)


def test_large_batch_that_is_committed_with_a_small_one_does_not_wait():
    async def scenario(pair):
        values = [b"begins a sync", b"small", bytes(2 * PUSH_BYTES_MAX)]
        async with AsyncProducer(pair.cluster.address, acks=1) as producer:
            await producer.send("t", b"first")
            assert await pair.read() == [b"first"]
            await pair.stand()
            follower = pair.broker.node.config.node_id % 3 + 1
            pair.cluster.machines[follower].sync_delay_s = 0.05
            for value in values:
                await producer.send("t", value)
        assert await pair.read(3, timeout=1) == values

    simulate(scenario, 3)


@pytest.mark.parametrize("brokers", [1, 3])
def test_recreated_topic_is_read_from_its_start(brokers):
    async def scenario(pair):
        await pair.stand()
        await pair.admin.delete_topic("t")
        await pair.admin.create_topic("t", partitions=1, replication_factor=brokers)
        values = [b"%d" % number for number in range(10)]  # more than the old topic had
        async with AsyncProducer(pair.cluster.address) as producer:
            for value in values:
                await producer.send("t", value)
        assert await pair.read(len(values)) == values

    simulate(scenario, brokers, out_of_range="earliest")
