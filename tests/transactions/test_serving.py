"""A broker appends and ends transactions, and shows readers the committed records."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    DeleteTopicsRequest,
    DescribeTransactionsRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
)
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.waiting import wait_until
from tests.transactions.raw import WAIT_S_MAX, RawProducer, end_of, read

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def client(tmp_path: Path) -> Iterator[RawClient]:
    with EmbeddedBroker(config_for(tmp_path)) as broker, RawClient(broker.address) as client:
        assert not client.create_topic("t", partitions=2).error
        yield client


def test_readers_see_a_transaction_once_it_is_committed(client: RawClient) -> None:
    producer = RawProducer(client)
    client.produce("t", b"before", acks=-1)
    transaction = producer.begin()
    assert transaction.send("t", b"a", b"b").base_offset == 1
    assert not transaction.send("t", b"c", partition=1).error
    client.produce("t", b"beside", acks=-1)
    assert read(client, "t", committed=True) == [b"before"]
    assert read(client, "t", committed=False) == [b"before", b"a", b"b", b"beside"]
    assert end_of(client, "t", committed=True) == 1
    assert end_of(client, "t", committed=False) == 4
    assert transaction.end(commit=True) is ErrorCode.NONE
    expected = [b"before", b"a", b"b", b"beside"]
    wait_until(lambda: read(client, "t", committed=True) == expected, "the transaction", WAIT_S_MAX)
    wait_until(
        lambda: read(client, "t", committed=True, partition=1) == [b"c"],
        "the other partition",
        WAIT_S_MAX,
    )
    assert end_of(client, "t", committed=True) == end_of(client, "t", committed=False) == 5


def test_aborted_records_are_left_out_and_passed(client: RawClient) -> None:
    producer = RawProducer(client)
    for number in range(3):
        transaction = producer.begin()
        transaction.send("t", b"%d" % number)
        assert transaction.end(commit=number == 1) is ErrorCode.NONE
    wait_until(lambda: end_of(client, "t", committed=True) == 6, "three markers", WAIT_S_MAX)
    assert read(client, "t", committed=True) == [b"1"]
    assert read(client, "t", committed=False) == [b"0", b"1", b"2"]


def test_fetch_of_only_aborted_records_returns_the_next_offset(client: RawClient) -> None:
    transaction = RawProducer(client).begin()
    transaction.send("t", b"a")
    assert transaction.end(commit=False) is ErrorCode.NONE
    wait_until(lambda: end_of(client, "t", committed=True) == 2, "the marker", WAIT_S_MAX)
    one_batch = FetchPartition("t", 0, 0, -1, 1)
    (answer,) = client.call(FetchRequest(0, 1, 1, (one_batch,), None, True), 2).partitions
    assert (answer.batches, answer.next_offset) == (b"", 1)


def test_transaction_outcome_is_final(client: RawClient) -> None:
    producer = RawProducer(client)
    transaction = producer.begin()
    transaction.send("t", b"a")
    assert transaction.end(commit=True) is ErrorCode.NONE
    assert transaction.end(commit=True) is ErrorCode.NONE  # asked again
    assert transaction.end(commit=False) is ErrorCode.TRANSACTION_ENDED
    wait_until(lambda: end_of(client, "t", committed=True) == 2, "the marker", WAIT_S_MAX)
    assert transaction.send("t", b"late").error == ErrorCode.TRANSACTION_ENDED
    aborted = producer.begin()
    assert aborted.end(commit=False) is ErrorCode.NONE
    assert aborted.send("t", b"late").error == ErrorCode.TRANSACTION_ENDED
    assert aborted.end(commit=True) is ErrorCode.TRANSACTION_ENDED
    assert read(client, "t", committed=False) == [b"a"]


def test_a_transaction_that_is_never_ended_is_aborted(tmp_path: Path) -> None:
    config = config_for(tmp_path, transaction_timeout_ms=1000)
    with EmbeddedBroker(config) as broker, RawClient(broker.address) as client:
        client.create_topic("t")
        producer = RawProducer(client)
        transaction = producer.begin()
        transaction.send("t", b"a")
        client.produce("t", b"b", acks=-1)
        wait_until(
            lambda: read(client, "t", committed=True) == [b"b"],
            "the end of the transaction",
            WAIT_S_MAX,
        )
        assert transaction.end(commit=True) is ErrorCode.TRANSACTION_ENDED


def test_a_restart_forgets_nothing(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path)) as broker, RawClient(broker.address) as client:
        client.create_topic("t")
        producer = RawProducer(client)
        for number in range(3):
            transaction = producer.begin()
            transaction.send("t", b"%d" % number)
            if number < 2:
                transaction.end(commit=number == 1)
    with EmbeddedBroker(config_for(tmp_path)) as broker, RawClient(broker.address) as client:
        wait_until(
            lambda: read(client, "t", committed=True) == [b"1"], "what was committed", WAIT_S_MAX
        )
        transaction.client = client
        transaction.send("t", b"more")
        assert transaction.end(commit=True) is ErrorCode.NONE
        wait_until(
            lambda: read(client, "t", committed=True) == [b"1", b"2", b"more"],
            "the last one",
            WAIT_S_MAX,
        )


def test_a_deleted_topic_holds_up_no_transaction(client: RawClient) -> None:
    producer = RawProducer(client)
    client.create_topic("gone")
    transaction = producer.begin()
    transaction.send("gone", b"a")
    transaction.send("t", b"b")
    client.call(DeleteTopicsRequest(("gone",), 10_000, False))
    assert transaction.end(commit=True) is ErrorCode.NONE
    wait_until(
        lambda: read(client, "t", committed=True) == [b"b"],
        "the partition that is left",
        WAIT_S_MAX,
    )
    wait_until(
        lambda: not client.call(DescribeTransactionsRequest(None)).transactions,
        "nobody left to be told",
        WAIT_S_MAX,
    )
