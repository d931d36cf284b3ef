"""The internal topic whose leaders are the coordinators."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.table import MIB
from streambus_broker.controller.backup import first_coordination_id
from streambus_broker.controller.commands import CreateTopic
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_PARTITIONS, COORDINATION_TOPIC, ErrorCode

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node

TOPIC_ID = b"\0coordination\0\0\1"
"""The coordination topic's id. It is fixed, so that repeated creation requests are idempotent."""
_SETTINGS: dict[str, int | bool | str] = {
    "retention_ms": -1,  # the coordinators compact the log: see `Shard`
    "retention_bytes": -1,
    "max_message_bytes": 15 * MIB,  # a decision is one batch, and may concern 10,000 partitions
}


def check_not_internal(topic: str) -> None:
    """Refuse a client's change to an internal topic; grants decide who may read it.

    Raises:
        RefusedError: The topic is internal.
    """
    if topic == COORDINATION_TOPIC:
        raise RefusedError(
            ErrorCode.INVALID_REQUEST,
            f"{topic} is an internal topic that stores the state of consumer groups: it can be"
            " read, but not changed",
        )


def create_topic_command(node: Node) -> CreateTopic:
    """The command that creates the topic, with the default replication factor."""
    return CreateTopic(
        COORDINATION_TOPIC,
        TOPIC_ID,
        COORDINATION_PARTITIONS,
        node.settings.default_replication_factor(),
        _SETTINGS,
        node.config.partitions_max,
        first_partition_id=first_coordination_id(node.state),
    )
