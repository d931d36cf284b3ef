"""Topics as the metadata's state machine creates, alters and deletes them."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import (
    AlterTopic,
    Command,
    CreateTopic,
    DeleteTopic,
    RegisterBroker,
)
from streambus_broker.controller.records import TopicRecord
from streambus_broker.controller.state import ClusterState, MetadataDelta
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode


def create(name: str = "t", partitions: int = 2, factor: int = 1, limit: int = 100) -> CreateTopic:
    return CreateTopic(name, b"i" * 16, partitions, factor, {"retention_ms": 5}, limit)


def alter(name: str = "t", partitions: int = -1, **overrides: int) -> AlterTopic:
    return AlterTopic(name, partitions, overrides, (), 100)


def state(*commands: Command) -> ClusterState:
    """A cluster of one broker that has carried out these commands."""
    made = ClusterState()
    for command in (RegisterBroker(1, b"i", b"s", "host", 9000, None), *commands):
        made.adopt(state_machine.plan(made, command))
    return made


def refused(made: ClusterState, command: Command) -> ErrorCode:
    before = made.encode()
    with pytest.raises(RefusedError) as caught:
        state_machine.plan(made, command)
    assert made.encode() == before
    assert caught.value.detail
    return caught.value.code


def test_a_topic_is_created_altered_and_deleted() -> None:
    made = state(create())
    topic = made.topics["t"]
    assert [partition.partition_id for partition in topic.partitions] == [1, 2]
    assert all(partition.leader == 1 for partition in topic.partitions)
    made = state(create(), alter(partitions=3, retention_ms=9))
    assert [partition.partition_id for partition in made.topics["t"].partitions] == [1, 2, 3]
    assert made.topics["t"].overrides == {"retention_ms": 9}
    made = state(create(), AlterTopic("t", -1, {}, ("retention_ms",), 100))
    assert made.topics["t"].overrides == {}
    assert state(create(), DeleteTopic("t")).topics == {}


def test_topic_creation_with_the_same_id_is_idempotent() -> None:
    made = state(create())
    assert state_machine.plan(made, create()) == MetadataDelta()
    assert refused(made, create("u", factor=5)) is ErrorCode.INVALID_REPLICATION_FACTOR


def test_partition_ids_are_never_used_again() -> None:
    made = state(create(), DeleteTopic("t"), create())
    assert [partition.partition_id for partition in made.topics["t"].partitions] == [3, 4]


def test_invalid_change_is_refused_and_changes_nothing() -> None:
    made = state(create())
    other = dataclasses.replace(create(), topic_id=b"j" * 16)
    assert refused(made, other) is ErrorCode.TOPIC_EXISTS
    assert refused(made, create("u", factor=2)) is ErrorCode.INVALID_REPLICATION_FACTOR
    assert refused(made, create("u", partitions=0)) is ErrorCode.INVALID_PARTITIONS
    assert refused(made, create("u", partitions=10_001)) is ErrorCode.INVALID_PARTITIONS
    assert refused(made, create("u", partitions=99)) is ErrorCode.INVALID_PARTITIONS
    assert refused(made, alter(partitions=1)) is ErrorCode.INVALID_PARTITIONS
    assert refused(made, alter("absent")) is ErrorCode.UNKNOWN_TOPIC
    assert refused(made, DeleteTopic("absent")) is ErrorCode.UNKNOWN_TOPIC
    assert refused(made, DeleteTopic("t", b"j" * 16)) is ErrorCode.UNKNOWN_TOPIC
    assert state_machine.plan(made, DeleteTopic("t", made.topics["t"].topic_id)).deleted == ("t",)


@pytest.mark.parametrize("name", ["", ".", "..", "a b", "a/b", "é", "x" * 250, "a\n", "a\0"])
def test_a_bad_topic_name_is_refused(name: str) -> None:
    assert refused(state(), create(name)) is ErrorCode.INVALID_TOPIC_NAME


@given(
    st.dictionaries(st.text(), st.integers(-(2**63), 2**63 - 1) | st.booleans() | st.text()),
    st.integers(1, 50),
)
def test_records_survive_encoding(overrides: dict[str, int | bool | str], partitions: int) -> None:
    topic = state(create(partitions=partitions)).topics["t"]
    topic = TopicRecord(topic.name, topic.topic_id, topic.partitions, overrides)
    assert TopicRecord.decode(topic.encode()) == topic


@given(st.binary(max_size=200))
def test_garbage_is_refused_or_round_trips(data: bytes) -> None:
    try:
        record = TopicRecord.decode(data)
    except ValueError:
        return
    assert TopicRecord.decode(record.encode()) == record
