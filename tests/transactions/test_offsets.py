"""A group's offsets commit only with the transaction that consumed the records."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    ClaimOffset,
    DescribeGroupsRequest,
    EndTransactionRequest,
    ErrorCode,
    coordination_partition,
)
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.coordinators.test_claims import beat
from tests.coordinators.world import GROUP
from tests.support.waiting import wait_until
from tests.transactions.raw import WAIT_S_MAX, RawProducer, Transaction, read

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class Worker:
    """A member of a group that copies in transactions, frame by frame."""

    def __init__(self, client: RawClient) -> None:
        self.client = client
        self.producer = RawProducer(client, coordination_partition(GROUP))
        self.claims = wait_until(
            lambda: getattr(client.call(beat("m")), "gained", None), "the partitions", WAIT_S_MAX
        )  # its coordinator may still read its log

    def end(self, transaction: Transaction, *offsets: ClaimOffset, member: str = "m") -> ErrorCode:
        request = EndTransactionRequest(transaction.id, True, True, GROUP, member, offsets)
        return ErrorCode(self.client.call(request).error)

    def committed(self) -> list[int]:
        (group,) = self.client.call(DescribeGroupsRequest((GROUP,), True)).groups
        return [each.offset for each in group.partitions]


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Worker]:
    with EmbeddedBroker(config_for(tmp_path)) as broker, RawClient(broker.address) as client:
        client.create_topic("t", partitions=2)
        yield Worker(client)


def test_offsets_and_records_commit_together(worker: Worker) -> None:
    one, two = worker.claims
    transaction = worker.producer.begin()
    transaction.send("t", b"a")
    offsets = (ClaimOffset(one.epoch, 7, 0, (), False), ClaimOffset(two.epoch, 9, 0, (), False))
    assert worker.end(transaction, *offsets) is ErrorCode.NONE
    assert worker.end(transaction, *offsets) is ErrorCode.NONE  # asked again
    assert worker.committed() == [7, 9]
    wait_until(lambda: read(worker.client, "t", committed=True) == [b"a"], "the record", WAIT_S_MAX)


def test_member_that_lost_a_partition_commits_nothing(worker: Worker) -> None:
    one, _ = worker.claims
    transaction = worker.producer.begin()
    transaction.send("t", b"a")
    offsets = (ClaimOffset(one.epoch, 7, 0, (), False), ClaimOffset(99, 9, 0, (), False))
    assert worker.end(transaction, *offsets) is ErrorCode.CLAIM_LOST
    assert worker.end(transaction, *offsets, member="stranger") is ErrorCode.UNKNOWN_MEMBER
    assert worker.committed() == [-1, -1]
    assert transaction.end(commit=False) is ErrorCode.NONE
    wait_until(
        lambda: read(worker.client, "t", committed=False) == [b"a"], "its record", WAIT_S_MAX
    )
    assert read(worker.client, "t", committed=True) == []


def test_offsets_of_an_aborted_transaction_do_not_count(worker: Worker) -> None:
    one, _ = worker.claims
    transaction = worker.producer.begin()
    transaction.send("t", b"a")
    assert transaction.end(commit=False) is ErrorCode.NONE
    offset = ClaimOffset(one.epoch, 7, 0, (), False)
    assert worker.end(transaction, offset) is ErrorCode.TRANSACTION_ENDED
    assert worker.committed() == [-1, -1]


def test_a_transaction_belongs_to_the_coordinator_of_its_group(worker: Worker) -> None:
    elsewhere = RawProducer(worker.client, (coordination_partition(GROUP) + 1) % 32).begin()
    assert worker.end(elsewhere) is ErrorCode.INVALID_REQUEST


def test_an_abort_that_names_offsets_commits_none(worker: Worker) -> None:
    transaction = worker.producer.begin()
    transaction.send("t", b"a")
    offsets = (ClaimOffset(worker.claims[0].epoch, 7, 0, (), False),)
    request = EndTransactionRequest(transaction.id, False, True, GROUP, "m", offsets)
    assert not worker.client.call(request).error
    assert worker.committed() == [-1, -1]


def test_a_transaction_that_wrote_and_is_not_known_commits_no_offsets(worker: Worker) -> None:
    """A coordinator sees this once it has forgotten an aborted transaction."""
    offset = ClaimOffset(worker.claims[0].epoch, 7, 0, (), False)
    assert worker.end(worker.producer.begin(), offset) is ErrorCode.TRANSACTION_ENDED
    assert worker.committed() == [-1, -1]
