"""Failures of other systems that no other test covers (`tests/catalogs/coordination.md`)."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.log.producers import ProducerLimits, ProducerStates
from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, AsyncConsumer, AsyncProducer, Consumer, Producer
from streambus_client._producer import transaction_ids
from streambus_client.errors import ClientError
from streambus_protocol import ErrorCode
from tests.cluster.batches import header_of
from tests.support.waiting import wait_until
from tests.transactions import test_serving
from tests.transactions.raw import RawProducer, end_of, read

if TYPE_CHECKING:
    from tests.broker.raw import RawClient

client = test_serving.client
WAIT_S_MAX = 60.0


def test_producer_survives_sequence_exhaustion(
    client: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_ids, "TRANSACTIONS_PER_PRODUCER", 2)
    host, port = client.socket.getpeername()
    with Producer(f"{host}:{port}") as producer:
        for number in range(7):
            with producer.transaction() as transaction:
                transaction.send("t", b"%d" % number, partition=0)
            assert transaction.committed
    expected = [b"%d" % number for number in range(7)]
    wait_until(lambda: read(client, "t", committed=True) == expected, "all of them", WAIT_S_MAX)


def test_one_lost_record_aborts_its_transaction() -> None:
    """The others are written, on a broker that can be reached, and count no more than it does."""
    cluster = SimulatedCluster(brokers=3, seed=6, transaction_timeout_ms=5_000)
    seen: list[bytes | None] = []

    async def program() -> None:
        async with (
            AsyncAdmin(cluster.address, random=Random(1)) as admin,
            AsyncProducer(
                cluster.address, delivery_timeout_ms=3_000, request_timeout_ms=1_000,
                connect_timeout_ms=500, random=Random(2),
            ) as producer,
        ):  # fmt: skip
            await admin.create_topic("t", partitions=3, replication_factor=1)
            async with producer.transaction() as first:
                await first.send("t", b"before", partition=0)
            leader = (await admin.describe_topic("t")).partitions[2].leader
            cluster.machines[leader].process.pause()
            with pytest.raises(ClientError):
                async with producer.transaction() as torn:
                    for partition in range(3):
                        await torn.send("t", b"torn", partition=partition)
            assert not torn.committed
            cluster.machines[leader].process.resume()
            async with producer.transaction() as last:
                for partition in range(3):
                    await last.send("t", b"after", partition=partition)
        async with AsyncConsumer(
            cluster.address, "t", start="earliest", random=Random(3)
        ) as consumer:
            while len(seen) < 4:
                seen.extend(record.value for record in await consumer.poll(timeout=1))

    cluster.run(program, limit_s=300)
    assert sorted(seen, key=repr) == [b"after", b"after", b"after", b"before"]


def test_numbers_outlive_metadata(client: RawClient) -> None:
    """A topic that briefly vanishes from the metadata keeps its sequence numbers."""
    host, port = client.socket.getpeername()
    with Producer(f"{host}:{port}") as producer:
        for number in range(4):
            producer._session.cluster.invalidate("t")
            producer.submit("t", b"%d" % number, partition=0)
            producer.flush()
    assert read(client, "t", committed=False) == [b"0", b"1", b"2", b"3"]


def test_transaction_succeeds_after_the_previous_one_timed_out(client: RawClient) -> None:
    host, port = client.socket.getpeername()
    address = f"{host}:{port}"
    with Producer(address, batch_bytes_max=100) as producer, Admin(address) as admin:
        with pytest.raises(ClientError), producer.transaction() as late:
            late.send("t", bytes(200), partition=0)
            (known,) = wait_until(admin.list_transactions, "its first record", WAIT_S_MAX)
            admin.abort_transaction(known.transaction_id)  # as its coordinator does after a minute
        assert late.committed is False
        with producer.transaction() as punctual:
            punctual.send("t", b"punctual", partition=0)
    wait_until(
        lambda: read(client, "t", committed=True) == [b"punctual"], "the second one", WAIT_S_MAX
    )


def test_a_producer_is_not_forgotten_while_its_transaction_is_open() -> None:
    states = ProducerStates(ProducerLimits(partition_max=16))
    states.kept = {7}
    for producer in (7, *range(100, 1_000)):
        states.record_append(header_of(1, producer, 0, 0), producer)
    for _ in range(5):
        states.expire(1)
    assert states.check(header_of(1, 7, 0, 1)) is None
    assert len(states) == 1


def test_the_lag_of_a_group_reaches_zero_behind_markers(client: RawClient) -> None:
    host, port = client.socket.getpeername()
    address = f"{host}:{port}"
    with Producer(address) as producer:
        for number in range(3):
            with producer.transaction() as transaction:
                transaction.send("t", b"%d" % number, partition=0)
    with (
        Consumer(address, "t", group="lag", start="earliest") as consumer,
        Admin(address) as admin,
    ):
        found: list[bytes | None] = []

        def is_done() -> bool:
            found.extend(record.value for record in consumer.poll(timeout=0.1))
            consumer.commit()
            return len(found) == 3 and admin.describe_group("lag").lag == 0

        wait_until(is_done, "a lag of 0", WAIT_S_MAX)


def test_a_search_by_time_finds_nothing_that_may_not_be_read_yet(client: RawClient) -> None:
    transaction = RawProducer(client).begin()
    transaction.send("t", b"a")
    assert end_of(client, "t", committed=False, time_ms=1_000) == 0
    assert end_of(client, "t", committed=True, time_ms=1_000) == -1
    transaction.end(commit=True)
    wait_until(
        lambda: end_of(client, "t", committed=True, time_ms=1_000) == 0, "the record", WAIT_S_MAX
    )


def test_transactions_may_write_to_partitions_in_opposite_orders(client: RawClient) -> None:
    """Neither waits for the other one: each partition has an order of its own."""
    one, two = RawProducer(client).begin(), RawProducer(client).begin()
    for transaction, value, partition in (
        (one, b"1", 0), (two, b"2", 1), (two, b"2", 0), (one, b"1", 1),
    ):  # fmt: skip
        assert not transaction.send("t", value, partition=partition).error
    assert (one.end(commit=True), two.end(commit=True)) == (ErrorCode.NONE, ErrorCode.NONE)

    def found() -> list[list[bytes]]:
        return [read(client, "t", committed=True, partition=number) for number in (0, 1)]

    wait_until(lambda: found() == [[b"1", b"2"], [b"2", b"1"]], "both", WAIT_S_MAX)
