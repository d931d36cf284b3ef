"""Regression: a new partition was reported as unknown, one time in eight on three brokers.

Brokers learn of a change shortly after the controller has acknowledged it.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Any, TypeVar

import pytest

from streambus_client import Consumer
from streambus_client._addresses import Address
from streambus_client._admin.topics import alter_topic, list_topics
from streambus_client._consumer.core import offsets_for
from streambus_client._network.operations import Call, leader, refresh_metadata
from streambus_client._producer.core import resolve_partition_count
from streambus_client._types import TopicPartition
from streambus_client.errors import PartitionNotFoundError
from streambus_protocol import (
    LATEST,
    AlterTopicsRequest,
    AlterTopicsResponse,
    BrokerInfo,
    ErrorCode,
    FoundOffset,
    ListOffsetsRequest,
    ListOffsetsResponse,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
    TopicResult,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client._consumer.core import ConsumerCore
    from streambus_client._network.operations import Operation

T = TypeVar("T")
CONTROLLER, NEW = Address("a", 1), TopicPartition("t", 1)


def run(operation: Operation[T], *answers: Any) -> T:
    """Carry out an operation; only the controller's metadata has the new partition."""
    others, reply = list(answers), None
    try:
        while True:
            effect, reply = operation.send(reply), None
            if isinstance(effect, Call):
                is_other = isinstance(effect.request, AlterTopicsRequest | ListOffsetsRequest)
                count = 2 if effect.address == CONTROLLER else 1
                reply = others.pop(0) if is_other else metadata(count)
    except StopIteration as stop:
        result: T = stop.value
        return result


def metadata(count: int) -> MetadataResponse:
    partitions = tuple(PartitionInfo(0, number, 2, 0, (2,), (2,)) for number in range(count))
    brokers = (BrokerInfo(1, "a", 1, None), BrokerInfo(2, "b", 1, None))
    return MetadataResponse("c", 1, brokers, (TopicInfo(0, "t", b"id", partitions),))


@pytest.fixture
def core() -> Iterator[ConsumerCore]:
    """The core of a client that has last heard from the broker that lags. Nothing connects."""
    with Consumer("b:1", start=0) as consumer:
        run(refresh_metadata(consumer._session, ["t"], inf))
        yield consumer._core


def test_producer_can_target_new_partition(core: ConsumerCore) -> None:
    assert run(resolve_partition_count(core.session, "t", 1, inf)) == 2


def test_leader_of_new_partition_is_found(core: ConsumerCore) -> None:
    assert run(leader(core.session, NEW, inf)) == Address("b", 1)
    with pytest.raises(PartitionNotFoundError, match="it has 0 to 1"):
        run(leader(core.session, TopicPartition("t", 2), inf))


def test_consumer_can_be_assigned_new_partition(core: ConsumerCore) -> None:
    core.assign([NEW])
    run(core.update_positions(inf))
    core.fetcher.raise_failure()


def test_a_leader_that_lags_is_asked_again(core: ConsumerCore) -> None:
    core.session.cluster.apply(metadata(2), ["t"], CONTROLLER, 0.0)
    codes = (ErrorCode.UNKNOWN_PARTITION, ErrorCode.NONE)
    answers = [ListOffsetsResponse((FoundOffset(code, None, 7, -1, 0),)) for code in codes]
    assert run(offsets_for(core.session, {NEW: LATEST}, inf), *answers) == {NEW: 7}


def test_admin_sees_partition_it_added(core: ConsumerCore) -> None:
    done = AlterTopicsResponse((TopicResult(0, None),))
    run(alter_topic(core.session, "t", 2, {}, False, core.session.clock() + 60), done)
    assert run(list_topics(core.session, inf))[0].partition_count == 2
