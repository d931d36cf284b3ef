"""Builds cluster metadata by applying controller commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller import commands as c
from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import (
    Command,
    CreateTopic,
    decode_command,
    encode_command,
)
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import RefusedError

if TYPE_CHECKING:
    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import MetadataDelta
    from streambus_protocol import ErrorCode


def apply(state: ClusterState, command: Command) -> MetadataDelta:
    """Carry a command out, by way of its form in the log."""
    state.index += 1
    changes = state_machine.evaluate(state, state.index, decode_command(encode_command(command)))
    state.adopt(changes)
    return changes


def register(broker: int, storage: bytes = b"", rack: str | None = None) -> c.RegisterBroker:
    return c.RegisterBroker(broker, b"i", storage or b"s%d" % broker, f"host{broker}", 9000, rack)


def topic_of(name: str = "t", partitions: int = 1, factor: int = 3) -> CreateTopic:
    return CreateTopic(name, name.encode() * 16, partitions, factor, {}, 1000)


def cluster(brokers: int = 3, *, topic: bool = True) -> ClusterState:
    state = ClusterState()
    apply(state, c.FormCluster("id"))
    for broker in range(1, brokers + 1):
        apply(state, register(broker))
    if topic:
        apply(state, topic_of())
    return state


def part(state: ClusterState) -> PartitionRecord:
    return state.topics["t"].partitions[0]


def fence(state: ClusterState, *brokers: int) -> None:
    for broker in brokers:
        apply(state, c.FenceBroker(broker, state.brokers[broker].epoch))


def in_sync(state: ClusterState, *members: int) -> c.AlterInSync:
    record = part(state)
    epochs = tuple((each, state.brokers[each].epoch) for each in members)
    return c.AlterInSync("t", 0, record.leader, record.leader_epoch, record.partition_epoch, epochs)


def refused(state: ClusterState, command: Command) -> ErrorCode:
    before = state.encode()
    with pytest.raises(RefusedError) as error:
        state_machine.evaluate(state, state.index + 1, decode_command(encode_command(command)))
    assert state.encode() == before
    return error.value.code
