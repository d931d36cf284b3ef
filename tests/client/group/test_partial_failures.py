"""An abort, a lost commit or an offline partition affects exactly the records that it must."""

import asyncio
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, Timestamp, TopicPartition
from streambus_client._consumer.progress import SHARED_RANGES_MAX
from streambus_client.errors import (
    BrokerError,
    ClientError,
    PartitionLostError,
    TransactionStateError,
)
from streambus_protocol import ApiKey
from tests.remote.support import until
from tests.support.late import carries


def run(cluster, scenario, **options):
    """Run a scenario with two partitions of one replica; the last broker leads partition 1."""

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(
                cluster.address, delivery_timeout_ms=20_000, random=cluster.random
            ) as producer,
            AsyncConsumer(cluster.address, "t", random=cluster.random, **options) as consumer,
        ):
            await admin.create_topic("t", partitions=2, replication_factor=1)
            leaders = enumerate((1, max(cluster.machines)))
            await admin.reassign({TopicPartition("t", n): (node,) for n, node in leaders})
            await admin.reset_group("other", {})
            await asyncio.sleep(3)
            for number in (0, 1, 0, 1):
                await producer.send("t", b"old", partition=number)
            await scenario(producer, consumer)

    cluster.run(program)


async def drain(consumer):
    found = []
    while records := await consumer.poll(timeout=2):
        found += [(each.partition, each.offset) for each in records]
    return found


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize(
    ("start", "first"), [("earliest", 0), ("latest", 2), (1, 1), (Timestamp(1), 0)]
)
def test_an_offline_partition_delays_no_other_and_skips_nothing(group, start, first):
    cluster = SimulatedCluster(1)

    async def scenario(producer, consumer):
        cluster.kill(3)
        await asyncio.sleep(6)
        found = await drain(consumer)
        await producer.send("t", b"new", partition=0)
        assert found + await drain(consumer) == [(0, n) for n in range(first, 3)]
        assert consumer.health().state == "cut off"
        cluster.start(3)
        await producer.send("t", b"new", partition=1)
        await asyncio.sleep(5)
        assert await drain(consumer) == [(1, n) for n in range(first, 3)]
        assert consumer.health().state == "reading"

    run(cluster, scenario, group=group, start=start)


def test_a_bounded_read_takes_an_offline_partition_last():
    cluster = SimulatedCluster(1)

    async def scenario(_, consumer):
        cluster.kill(3)
        await asyncio.sleep(6)
        found = []
        async for batch in consumer.batches(30, until="end"):
            found += [batch.partition] * batch.record_count
            if len(found) == 2:
                cluster.start(3)
        assert found == [0, 0, 1, 1]

    run(cluster, scenario, start="earliest")


def test_a_record_that_always_aborts_blocks_only_its_partition():
    async def scenario(producer, consumer):
        done, poison = [], None
        for _ in range(6):
            for record in await consumer.poll(timeout=5):
                poison = poison or record
                with suppress(ValueError):
                    async with producer.transaction(consumer):
                        if record == poison:
                            raise ValueError
                    done.append((record.partition, record.offset))
        assert done == [(1 - poison.partition, 0), (1 - poison.partition, 1)]
        health = consumer.health()
        assert (health.state, f"offset 0 of t[{poison.partition}]" in health.reason) == (
            "stalled",
            True,
        )
        consumer.done(poison)
        assert consumer.health().ok

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest")


def test_a_new_group_gets_the_record_of_its_cancelled_first_commit_again():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        while not await consumer.positions():
            await consumer.poll(timeout=0.01)
        await producer.send("t", b"new", partition=0)
        assert await consumer.poll(timeout=5)
        cluster.simulation.network.delay_next(carries(ApiKey.END_TRANSACTION))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2), producer.transaction(consumer):
                pass
        assert [each.offset for each in await consumer.poll(timeout=30)] == [2]

    run(cluster, scenario, group="g")


@pytest.mark.parametrize("lost", [ApiKey.PRODUCE, ApiKey.END_TRANSACTION, ApiKey.COMMIT_OFFSETS])
def test_a_failed_commit_says_whether_it_may_be_stored(lost):
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        assert await consumer.poll(timeout=5)
        for _ in range(20):
            cluster.simulation.network.delay_next(carries(lost))
        with pytest.raises(ClientError) as raised:
            if lost is ApiKey.COMMIT_OFFSETS:
                await consumer.commit(1)
            async with producer.transaction() as tx:
                await tx.send("t", b"new")
        assert raised.value.maybe_written == (lost is not ApiKey.PRODUCE)

    run(cluster, scenario, group="g", start="earliest")


async def abort(producer, consumer, records=None):
    with suppress(ValueError):
        async with producer.transaction(consumer, records=records):
            raise ValueError


@pytest.mark.parametrize("then", ["retry", "done", "read", "empty block", "read in a block"])
def test_an_aborted_record_of_an_iteration_is_redelivered_unless_finished(then):
    async def scenario(producer, consumer):
        record, found = await anext(consumer), []
        await abort(producer, consumer)
        await abort(producer, consumer)
        if then == "done":
            consumer.done(record)
        elif then != "read":
            async with producer.transaction(consumer) as tx:
                if then == "retry":
                    await tx.send("t", b"output")
                elif then == "read in a block":
                    found = await drain(consumer)
            assert tx.committed
        found += await drain(consumer)
        assert found.count((record.partition, 0)) == (then not in ("retry", "done"))
        assert found.count((record.partition, 1)) == 1

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest")


@pytest.mark.parametrize("named", [False, True])
def test_many_records_that_abort_a_few_times_are_healthy(named):
    async def scenario(producer, consumer):
        for _ in range(4):
            record = await anext(consumer)
            for _ in range(4):
                await abort(producer, consumer, [record] if named else None)
                assert consumer.health().ok
            async with producer.transaction(consumer, records=[record]) as tx:
                pass
            assert tx.committed

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest")


def test_a_poll_that_always_aborts_is_stalled_until_it_commits():
    async def scenario(producer, consumer):
        for count in range(1, 7):
            with suppress(ValueError):
                async with producer.transaction(consumer):
                    assert len(await drain(consumer)) == 4
                    if count < 6:
                        raise ValueError
            assert consumer.health().ok is (count != 5)

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest")


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_moving_or_new_partition_is_not_unavailable(start):
    cluster = SimulatedCluster(1, brokers=3)

    async def scenario(_producer, consumer):
        await drain(consumer)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.reassign({TopicPartition("t", 0): (2,)})
            await admin.alter_topic("t", partitions=3)
        for _ in range(300):
            await consumer.poll(timeout=0.02)
            assert consumer.health().ok
        assert len(consumer.health().partitions) == 3

    run(cluster, scenario, group="g", start=start)


@pytest.mark.parametrize("cause", ["unknown outcome", "commit"])
def test_a_retry_whose_record_was_given_up_is_refused(cause):
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        await anext(consumer)
        if cause == "commit":
            await abort(producer, consumer)
            await consumer.commit()
        else:
            cluster.simulation.network.delay_next(carries(ApiKey.END_TRANSACTION))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.5), producer.transaction(consumer):
                    pass
        with pytest.raises(TransactionStateError, match="poll again"):
            async with producer.transaction(consumer) as tx:
                await tx.send("t", b"output")

    run(cluster, scenario, group="g", start="earliest")


async def read_first_partition(producer, consumer, count):
    await (await producer.submit_many("t", [b""] * (count - 2), partition=0))
    records = []
    while len(records) < count:
        records += [each for each in await consumer.poll(count, 5) if each.partition == 0]
    return records


def test_a_partial_retry_passes_no_aborted_record():
    async def scenario(producer, consumer):
        records = await read_first_partition(producer, consumer, 3)
        await abort(producer, consumer, records[:2])
        for named, commits in ((records[::2], False), (records[:1], True), (records[1:], True)):
            async with producer.transaction(consumer, records=named) as tx:
                pass
            assert tx.committed is commits

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest", commit="manual")


def test_ranges_beyond_the_limit_are_refused_and_reported_until_they_fit():
    async def scenario(producer, consumer):
        records = await read_first_partition(producer, consumer, 2 * SHARED_RANGES_MAX + 4)
        for record in records[1::2]:
            consumer.done(record)
        await until(lambda: consumer.health().state == "stalled")
        with pytest.raises(BrokerError, match="finished ranges") as raised:
            async with producer.transaction(consumer, records=records[:1]):
                pass
        assert not raised.value.maybe_written
        async with producer.transaction(consumer, records=records[::2]):
            pass
        assert (await consumer.committed())["t", 0] == len(records)
        await asyncio.sleep(3)
        assert consumer.health().state == "reading"

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest", commit="manual")


def test_a_silent_leader_interrupts_a_new_consumer_only_briefly():
    cluster = SimulatedCluster(1)

    async def scenario(producer, consumer):
        cluster.simulation.network.partition(cluster.process("any").host, cluster.machines[3].name)
        for _ in range(12):
            await producer.send("t", b"new", partition=0)
            assert await asyncio.wait_for(consumer.poll(timeout=5), 3)
            await asyncio.sleep(1)
        cluster.heal()
        await asyncio.sleep(5)
        assert (1, 0) in await drain(consumer)

    run(cluster, scenario, start="earliest")


def test_a_group_is_described_without_its_offline_partition():
    cluster = SimulatedCluster(1)

    async def scenario(*_):
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.reset_group("g", {TopicPartition("t", n): 1 for n in (0, 1)})
            cluster.kill(3)
            await asyncio.sleep(6)
            group = await asyncio.wait_for(admin.describe_group("g"), 5)
        assert [each.lag for each in group.partitions] == [1, None]

    run(cluster, scenario)


def test_a_seek_back_overwrites_an_unconfirmed_commit():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(_, consumer):
        await drain(consumer)
        await consumer.seek("t", 0, 0)
        await consumer.commit()
        records = await consumer.poll(timeout=5)
        consumer.done(records[1])
        delay = cluster.simulation.network.delay_next(carries(ApiKey.COMMIT_OFFSETS))
        await until(lambda: delay.caught)
        await consumer.seek("t", 0, 0)
        await asyncio.sleep(20)
        delay.release()
        await asyncio.sleep(1)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            assert (await admin.describe_group("g")).partitions[0].finished_beyond == 0

    run(cluster, scenario, group="g", start="earliest", commit="manual")


def test_a_commit_fails_if_it_loses_its_partition_behind_an_earlier_commit():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        await consumer.poll(1, timeout=5)
        late = cluster.simulation.network.delay_next(carries(ApiKey.COMMIT_OFFSETS))
        earlier = asyncio.create_task(consumer.commit())
        await asyncio.sleep(0.1)
        assert late.caught
        assert await consumer.poll(1, timeout=5)
        with pytest.raises(PartitionLostError):
            await consumer.commit()
        with suppress(ClientError):
            await earlier

    run(cluster, scenario, group="g", start="earliest", handler_timeout_ms=1000)
