"""Ends transactions that would otherwise hang after a restore. Pure.

A restore point collects end offsets over some milliseconds. So a transaction's marker may be beyond
the partition's recorded end offset, or the coordinator may have learned of a partition too late.
Such a transaction would stay open there permanently, and readers of committed records would stall.
The restore writes the outcome that the coordinator knows, and otherwise aborts the transaction.
It also aborts if the producer reuses its transaction id, because the known outcome then belongs to
the producer's previous transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import State
from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL, encode_marker, is_marker
from streambus_protocol import iterate_batches, stamp_batch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from streambus_broker.backup.plan import PartitionPlan
    from streambus_broker.coordinators.shard import Shard


class OpenTransactions:
    """Finds the transactions that are open in restored partitions, and makes their markers.

    Args:
        parts: Every restored partition, by id.
        time_ms: The restore point's time, used as the markers' timestamp.
    """

    def __init__(self, parts: Mapping[int, PartitionPlan], time_ms: int) -> None:
        self._parts = parts
        self._time_ms = time_ms
        self._open: dict[int, dict[int, int]] = {}  # by partition; with the producer's epoch

    def replay(self, partition_id: int, batches: bytes | memoryview) -> None:
        """Replay a part of a partition's log, up to its end at the restore point."""
        found = self._open.setdefault(partition_id, {})
        end = self._parts[partition_id].end.end_offset
        for header, _ in iterate_batches(batches):
            if header.next_offset > end:
                break
            if header.flags & CONTROL:
                if is_marker(header):
                    found.pop(header.producer_id, None)
            elif header.flags & TRANSACTIONAL:
                found[header.producer_id] = header.producer_epoch

    def markers(self, shards: Iterable[Shard]) -> Iterator[tuple[int, bytes, int]]:
        """Yield the commit and abort markers that the restored partitions lack.

        Args:
            shards: The state of every coordination log partition at the restore point.

        Yields:
            A partition's id, the batches to append, and their record count.
        """
        known = {
            transaction_id: value
            for shard in shards
            for transaction_id, value in shard.transactions.by_id.items()
        }
        for partition_id, found in self._open.items():
            end = self._parts[partition_id].end.end_offset
            batches: list[bytes] = []
            for transaction_id, epoch in found.items():
                value = known.get(transaction_id)
                if value and any(each.partition_id == partition_id for each in value.partitions):
                    continue  # its coordinator will finish it
                reused = value is not None and value.reused
                commit = value is not None and value.state == State.COMMITTED and not reused
                marker = encode_marker(
                    transaction_id, epoch, self._time_ms, commit=commit, reused=reused
                )
                batches.append(stamp_batch(marker, end + len(batches), 0))
            if batches:
                yield partition_id, b"".join(batches), len(batches)
