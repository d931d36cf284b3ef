"""Corrects the restored coordination log: group offsets, transactions and producers. Pure.

The end offsets of a restore point are collected at slightly different times, so the coordination
log may disagree with the other partitions. `coordinators.corrections` defines the corrections.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.corrections import build_corrections, encode_batches
from streambus_broker.coordinators.shard import Shard
from streambus_protocol import decode_columns, iterate_batches

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_broker.backup.plan import PartitionPlan


class OffsetCorrector:
    """Finds and corrects committed group offsets that exceed the restored log end offsets.

    Args:
        parts: Every restored partition, by id.
        time_ms: The restore point's time, used as the corrections' timestamp.

    Attributes:
        shards: The coordination log's state at the restore point, by partition id.
    """

    def __init__(self, parts: Mapping[int, PartitionPlan], time_ms: int) -> None:
        self._time_ms = time_ms
        self._parts = parts
        self.shards: dict[int, Shard] = {}

    def replay(self, partition_id: int, batches: bytes | memoryview) -> None:
        """Replay a part of the coordination log, up to its end at the restore point.

        Raises:
            ValueError: A record is not a valid coordination log entry.
        """
        shard = self.shards.setdefault(partition_id, Shard())
        end = self._parts[partition_id].end.end_offset
        for header, view in iterate_batches(batches):
            if header.next_offset > end:
                break
            columns = decode_columns(view)
            keys = columns.keys or [None] * len(columns.values)
            for offset, key, value in zip(columns.offsets, keys, columns.values, strict=True):
                shard.replay(offset, key, value)

    def corrections(self) -> Iterator[tuple[int, bytes, int]]:
        """Yield the corrective batches to append to each coordination log partition, in order.

        Yields:
            The partition's id, a batch to append, and the batch's record count.
        """
        ends = {partition_id: part.end.end_offset for partition_id, part in self._parts.items()}
        for partition_id, shard in self.shards.items():
            entries = build_corrections(shard, ends, self._time_ms)
            for batch, count in encode_batches(entries, ends[partition_id], self._time_ms):
                yield partition_id, batch, count
