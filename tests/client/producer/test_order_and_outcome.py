"""A key's records keep the order of the calls, and an error says whether they may be written."""

import asyncio
import socket
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, AsyncProducer, Producer, Topic
from streambus_client._network.connection import ConnectionCore
from streambus_client.errors import ClientError, RecordTooLargeError, RequestTimedOutError
from streambus_protocol import ApiKey, BatchFlags, decode_columns, iterate_batches
from tests.remote.reading import leader
from tests.remote.support import until
from tests.support.late import carries
from tests.support.line import Line

CALLS = ["send", "submit", "submit_many"]
SMALL = {"buffer_bytes_max": 1024, "batch_bytes_max": 1024}


class Site:
    def __init__(self, cluster, admin, producer):
        self.cluster, self.admin, self.producer = cluster, admin, producer

    async def write(self, call, value, key=b"k", topic="t"):
        if call == "submit_many":
            await (await self.producer.submit_many(topic, [value], [key]))
        elif call == "submit":
            await (await self.producer.submit(topic, value, key=key))
        else:
            await self.producer.send(topic, value, key=key)

    def delay(self, *, response=False):
        side = {"source" if response else "target": self.cluster.machines[1].name}
        return self.cluster.simulation.network.delay_next(carries(ApiKey.PRODUCE, **side))

    def values(self, topic="t"):
        node = leader(self.cluster, topic).node
        batches = iterate_batches(node.store.read(node.logs[topic, 0], 0, 2**24))
        records = (each for header, each in batches if not header.flags & BatchFlags.CONTROL)
        return [value for each in records for value in decode_columns(each).values]


def play(brokers=1, **options):
    def run(story):
        cluster = SimulatedCluster(brokers=brokers)

        @cluster.run
        async def _():
            async with (
                AsyncAdmin(cluster.address, random=cluster.random) as admin,
                AsyncProducer(cluster.address, random=cluster.random, **options) as producer,
            ):
                await admin.create_topic("t", partitions=1, replication_factor=1)
                await story(Site(cluster, admin, producer))

    return run


@pytest.mark.parametrize("calls", [["send"], ["submit"], CALLS], ids="+".join)
@pytest.mark.parametrize("options", [{}, {"acks": 1}, SMALL], ids=str)
def test_gathered_calls_keep_their_order(calls, options):
    @play(**options)
    async def _(site):
        values = [b"%d" % n + b" " * (n % 7 * 40) for n in range(150)]
        topics = [Topic("t", value=bytes, key=bytes), "t"]
        for _ in range(2):  # without and with cached metadata
            await asyncio.gather(
                *(
                    site.write(calls[n % len(calls)], value, topic=topics[n % 2])
                    for n, value in enumerate(values)
                )
            )
        assert site.values() == values * 2


def test_gathered_sends_of_a_transaction_keep_their_order():
    @play(**SMALL)
    async def _(site):
        values = [b"%d" % n + b" " * (n % 7 * 40) for n in range(100)]
        async with site.producer.transaction() as tx:
            await asyncio.gather(*(tx.send("t", value, key="k") for value in values))
        assert site.values() == values


def test_transaction_follows_the_submitted_records_of_its_keys_only():
    @play()
    async def _(site):
        delay = site.delay()
        await site.producer.submit("t", b"0", key=b"k")
        await until(lambda: delay.caught)
        async with site.producer.transaction() as tx:
            await tx.send("t", b"other", key=b"other")
        asyncio.get_running_loop().call_later(0.2, delay.release)
        async with site.producer.transaction() as tx:
            await asyncio.gather(tx.send("t", b"1", key="k"), tx.send_many("t", [b"2"], ["k"]))
        assert site.values() == [b"other", b"0", b"1", b"2"]


@pytest.mark.parametrize("call", ["send", "send_many", "partition"])
def test_blocking_transaction_follows_a_submitted_record(call, address, new_topic):
    topic = new_topic()
    with Producer(address, linger_ms=20_000) as producer:
        first = producer.submit(topic, b"", key="k")
        with producer.transaction() as tx:
            if call == "send_many":
                tx.send_many(topic, [b""], ["k"])
            else:
                tx.send(topic, b"", **({"key": "k"} if call == "send" else {"partition": 0}))
    assert first.result().offset == 0


def test_gathered_send_neither_lingers_nor_fails_with_its_neighbour():
    @play(linger_ms=60_000)
    async def _(site):
        await site.admin.alter_topic("t", config={"timestamp_before_ms_max": 60_000})
        now_ms = leader(site.cluster, "t").node.clock_ms()
        times = [now_ms, now_ms, 5, now_ms]
        sends = [site.producer.send("t", b"", key=b"k", timestamp_ms=each) for each in times]
        results = await asyncio.wait_for(asyncio.gather(*sends, return_exceptions=True), 5)
        assert [getattr(each, "offset", None) for each in results] == [0, 1, None, 2]


@pytest.mark.parametrize("second", CALLS)
@pytest.mark.parametrize(("first", "wait_s"), [("send", 0.1), ("send", 9), ("submit", 9)])
def test_abandoned_record_never_follows_a_later_one(first, wait_s, second):
    @play(request_timeout_ms=1000, retries_max=0)
    async def _(site):
        delay = site.delay()
        with pytest.raises(TimeoutError if wait_s < 1 else ClientError):
            await asyncio.wait_for(site.write(first, b"old"), wait_s)
        await site.write(second, b"new")
        assert delay.caught
        delay.release()
        await asyncio.sleep(2)
        assert site.values() == [b"new"]


def test_one_batch_fences_the_cancelled_sends_of_several_keys():
    @play()
    async def _(site):
        keys, delay = [b"a", b"b", b"c"], site.delay()
        with suppress(TimeoutError):
            sends = asyncio.gather(*(site.write("send", b"old", key) for key in keys))
            await asyncio.wait_for(sends, 0.2)
        values = [b"%d" % n for n in range(8)]
        await (await site.producer.submit_many("t", values, [b"other", *keys] * 2))
        assert delay.caught
        delay.release()
        await asyncio.sleep(2)
        assert site.values() == values


@pytest.mark.parametrize("call", CALLS)
def test_only_a_record_that_was_sent_may_be_written(call):
    @play(delivery_timeout_ms=2000)
    async def _(site):
        with pytest.raises(RecordTooLargeError) as refused:
            await site.write(call, bytes(2**21))
        assert not refused.value.maybe_written
        delay = site.delay(response=True)
        stored = asyncio.create_task(site.write(call, b"stored"))
        await until(lambda: delay.caught)
        site.cluster.kill(1)
        for attempt in (stored, site.write(call, b"never sent")):
            with pytest.raises(ClientError) as failed:
                await attempt
            assert failed.value.maybe_written is (attempt is stored)


def test_gathered_sends_time_out_like_a_single_one():
    @play(delivery_timeout_ms=500)
    async def _(site):
        await site.write("send", b"")
        for _ in range(9):
            site.delay()
        sends = [site.write("send", b"") for _ in range(3)]
        errors = await asyncio.gather(*sends, return_exceptions=True)
        assert [type(each) for each in errors] == [RequestTimedOutError] * 3


def test_partly_refused_call_may_be_written():
    @play()
    async def _(site):
        with pytest.raises(RecordTooLargeError) as refused:
            await (await site.producer.submit_many("t", [b"small", bytes(2**21)]))
        assert (site.values(), refused.value.maybe_written) == ([b"small"], True)


def test_record_in_flight_at_close_may_be_written():
    @play()
    async def _(site):
        delay = site.delay(response=True)
        future = await site.producer.submit("t", b"stored")
        await until(lambda: delay.caught)
        with suppress(ClientError):
            await site.producer.close(0)
        assert (await future.exception()).maybe_written


@pytest.mark.parametrize(
    ("setting", "strict", "lax"),
    [("max_message_bytes", 1000, 100_000), ("timestamp_before_ms_max", 100, -1)],
)
def test_late_copy_of_a_refused_batch_is_refused_after_the_limit_was_raised(setting, strict, lax):
    @play()
    async def _(site):
        await site.admin.alter_topic("t", config={setting: strict})
        delay = site.delay()
        future = await site.producer.submit("t", bytes(2000), timestamp_ms=1)
        assert not (await future.exception()).retriable
        await site.admin.alter_topic("t", config={setting: lax})
        assert delay.caught
        delay.release()
        await asyncio.sleep(2)
        await site.write("submit", b"next")
        assert site.values() == [b"next"]


def test_late_copy_of_refused_batches_is_refused_although_they_could_share_a_write():
    @play()
    async def _(site):
        await site.admin.create_topic("u", partitions=4, config={"max_message_bytes": 1000})
        for n in range(4):
            await site.producer.send("u", b"first", partition=n)
        delay = site.delay()
        futures = [await site.producer.submit("u", bytes(2000), partition=n) for n in range(4)]
        for future in futures:
            assert not (await future.exception()).retriable
        await site.admin.alter_topic("u", config={"max_message_bytes": 100_000})
        assert delay.caught
        delay.release()
        await asyncio.sleep(2)
        assert site.values("u") == [b"first"]


def test_stored_batch_is_not_split_after_the_limit_was_lowered():
    @play()
    async def _(site):
        values, delay = [b"%100d" % n for n in range(100)], site.delay(response=True)
        future = await site.producer.submit_many("t", values)
        await until(lambda: delay.caught)
        await site.admin.alter_topic("t", config={"max_message_bytes": 1000})
        await future
        assert site.values() == values


@pytest.mark.parametrize("call", ["send", "submit"])
def test_partition_that_cannot_commit_delays_no_other(call):
    @play(brokers=3)
    async def _(site):
        cluster, home = site.cluster, leader(site.cluster, "t").node.config.node_id
        await site.admin.create_topic(
            "stuck", partitions=1, replication_factor=3, config={"min_insync_replicas": 3}
        )
        replicas = sorted(cluster.machines, key=lambda each: each != home)
        await site.admin.reassign({("stuck", 0): replicas})
        await site.admin.elect_leaders()
        await until(lambda: leader(cluster, "stuck") is leader(cluster, "t"))
        await site.write(call, b"")
        cluster.pause(replicas[-1])
        stuck = asyncio.gather(*(site.write(call, b"", None, "stuck") for _ in range(70)))
        await asyncio.sleep(8)
        for _ in range(20):
            await asyncio.wait_for(site.write(call, b""), 0.3)
            await asyncio.sleep(0.2)
        assert not stuck.done()
        cluster.resume(replicas[-1])
        await stuck
        assert len(site.values("stuck")) == 70


def test_send_passes_other_keys_that_wait_for_buffer_space():
    @play(**SMALL)
    async def _(site):
        await site.admin.create_topic("two", partitions=2)
        delay, producer = site.delay(), site.producer
        waiting = asyncio.gather(*(producer.submit("two", bytes(600), partition=0) for _ in "abc"))
        await until(lambda: delay.caught)
        await asyncio.wait_for(producer.send("two", b"", partition=1), 0.2)
        assert not waiting.done()
        delay.release()
        await waiting


@pytest.mark.parametrize("call", ["send", "submit"])
def test_first_batch_that_outlasts_the_retry_window_is_reported(call, caplog):
    @play(delivery_timeout_ms=3_600_000, retry_backoff_ms_max=20_000)
    async def _(site):
        delay = site.delay(response=True)
        stored = asyncio.create_task(site.write(call, b"stored"))
        await until(lambda: delay.caught)
        site.cluster.kill(1)
        await asyncio.sleep(901)
        site.cluster.start(1)
        await stored

    assert "may be stored twice" in caplog.text


@pytest.mark.parametrize("call", ["send", "submit"])
def test_first_batch_that_only_waited_for_its_broker_is_not_reported(call, caplog):
    @play(delivery_timeout_ms=3_600_000, retry_backoff_ms_max=20_000)
    async def _(site):
        await site.admin.create_topic("other", partitions=1)
        await site.write(call, b"gets the producer's id", topic="other")
        await site.producer.partition_count("t")
        site.cluster.kill(1)
        await asyncio.sleep(5)
        stored = asyncio.create_task(site.write(call, b"stored"))
        await asyncio.sleep(901)
        site.cluster.start(1)
        await stored

    assert "may be stored twice" not in caplog.text


@pytest.mark.parametrize("second", ["send", "submit"])
@pytest.mark.parametrize("first", ["send", "submit"])
def test_blocking_producer_fences_its_abandoned_record(first, second):
    def write(call, value):
        sent = getattr(producer, call)("t", value, key=b"k")
        return (sent if call == "send" else sent.result()).offset

    def cut(data):
        if b"old value" in data:
            late.append(data)
            raise ConnectionResetError

    late = []
    with Line() as line, line.broker() as address, Admin(address) as admin:
        admin.create_topic("t", partitions=1)
        line.drops = cut
        with Producer(address, retries_max=0) as producer:
            with pytest.raises(ClientError) as failed:
                write(first, b"old value")
            assert failed.value.maybe_written
            assert write(second, b"new value") == 0
            host, port = line.targets[address].split(":")
            with socket.create_connection((host, int(port)), 30) as direct:
                core = ConnectionCore(address, "late", None)
                direct.sendall(core.handshake())
                while not core.receive(direct.recv(65536)):
                    pass
                direct.sendall(late[0])
                assert b"its current epoch is 1" in direct.recv(65536)
            assert write("send", b"last") == 1
