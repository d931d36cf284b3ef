"""Fencing between transaction coordinators and partition leaders. Pure.

A deposed broker may still hold its lease and respond from memory. So a request is accepted only if
the receiver's metadata shows the sender as the coordinator or partition leader, in the leader epoch
that the sender states. The broker id alone is not enough. If leadership moves from A to B and back
to A, a receiver that has seen neither change would accept A's request, and later contact B.

A broker of an earlier release sends no epoch, so only its id is checked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, transaction_coordinator

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_protocol import Enlistment, QueueOwner, TransactionMarker

_NO_EPOCH = -1


def check_leader(
    state: ClusterState, broker_id: int, requested: Iterable[Enlistment | QueueOwner]
) -> None:
    """Check that a broker leads the partitions that it adds to a transaction, or has a queue of.

    Otherwise the marker could go to a deposed leader, which would find no open transaction and
    report success.

    Raises:
        RefusedError: This broker or the sender has stale metadata.
    """
    for each in requested:
        record = _partition_led_by(state, each.topic, each.partition, broker_id, each.leader_epoch)
        if record is None or record.partition_id != each.partition_id:
            detail = (
                f"the coordinator does not know broker {broker_id} as the leader"
                f" of {each.topic}[{each.partition}]; try again"
            )
            raise RefusedError(ErrorCode.LEADER_NOT_AVAILABLE, detail)


def check_coordinator(
    state: ClusterState, broker_id: int, markers: Iterable[TransactionMarker]
) -> None:
    """Check that a broker coordinates the transactions whose markers it sends.

    If the sender is deposed, its marker could end a later transaction of the same id. If the
    metadata here is stale, a deposed coordinator could admit a batch after the marker.

    Raises:
        RefusedError: This broker or the sender has stale metadata.
    """
    for each in markers:
        number = transaction_coordinator(each.transaction_id)
        if (
            _partition_led_by(state, COORDINATION_TOPIC, number, broker_id, each.coordinator_epoch)
            is None
        ):
            detail = f"broker {broker_id} does not coordinate this transaction"
            raise RefusedError(ErrorCode.FENCED_LEADER_EPOCH, detail)


def _partition_led_by(
    state: ClusterState, name: str, number: int, broker_id: int, leader_epoch: int
) -> PartitionRecord | None:
    """Return a partition's metadata if it shows this leader and leader epoch, or else None."""
    topic = state.topics.get(name)
    if topic is None or not 0 <= number < len(topic.partitions):
        return None
    record = topic.partitions[number]
    matches = record.leader == broker_id and leader_epoch in (_NO_EPOCH, record.leader_epoch)
    return record if matches else None
