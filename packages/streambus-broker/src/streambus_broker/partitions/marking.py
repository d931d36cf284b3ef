"""Write into partitions how transactions have ended, as their coordinators say."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.log.transactions import encode_marker
from streambus_broker.partitions.appending import append_own
from streambus_broker.partitions.committing import committed
from streambus_broker.partitions.replica import Replica
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, PartitionAnswer
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.partitions.node import Node
    from streambus_protocol import TransactionMarker


async def write_markers(
    node: Node, markers: Iterable[TransactionMarker]
) -> tuple[PartitionAnswer, ...]:
    """Append markers to partitions that this broker leads; say which of them are committed.

    A marker for a transaction that is not open here changes nothing: it was written before, or no
    record of the transaction has come. Everything in the log is waited for all the same, because an
    earlier marker may not be committed yet.
    """
    found: list[Replica | PartitionAnswer] = []
    for marker in markers:
        try:
            found.append(_append(node, marker))
        except RefusedError as error:
            found.append(PartitionAnswer(error.code, error.detail))
        except StorageError as error:
            found.append(PartitionAnswer(*node.storage.failed("mark", error)))
    replicas = list({each: None for each in found if isinstance(each, Replica)})
    ends = [committed(node, each, each.stored.log.next_offset) for each in replicas]
    problems = dict(zip(replicas, await asyncio.gather(*ends), strict=True))
    return tuple(_told(problems[each]) if isinstance(each, Replica) else each for each in found)


def _append(node: Node, marker: TransactionMarker) -> Replica:
    """Append one marker where its transaction is open.

    Raises:
        RefusedError: This broker does not lead the partition.
        StorageError: It cannot be written.
    """
    replica = node.replicas.get(marker.partition_id)
    if replica is None or replica.leading is None or node.lapsed():
        raise RefusedError(ErrorCode.NOT_LEADER, "this broker does not lead the partition")
    log, transaction_id = replica.stored.log, marker.transaction_id
    is_open = transaction_id in log.transactions.open
    if is_open and marker.reused and log.producers.epoch_of(transaction_id) > marker.epoch:
        return replica  # a late repetition: the open transaction is the producer's next one
    replica.leading.announced.ended(transaction_id)
    if replica.topic == COORDINATION_TOPIC:  # it holds offsets for the transaction
        node.release_offsets(replica.partition, marker)
        return replica
    if is_open:
        timestamp_ms = max(0, log.max_timestamp_ms)
        batch = encode_marker(
            transaction_id, marker.epoch, timestamp_ms, commit=marker.commit, reused=marker.reused
        )
        append_own(node, replica, batch)
    return replica


def _told(problem: str | None) -> PartitionAnswer:
    if problem is None:
        return PartitionAnswer(0, None)
    return PartitionAnswer(ErrorCode.NOT_LEADER, problem)
