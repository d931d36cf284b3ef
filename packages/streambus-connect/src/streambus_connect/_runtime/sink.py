"""One attempt of an exactly-once sink: collect records, and write them with their positions.

The destination's positions decide where to read. The group only distributes the partitions; its
offsets supply the lag, and the start of a partition that the destination does not know.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client import TopicPartition
from streambus_client.errors import PartitionLostError
from streambus_connect._plugin import Position
from streambus_connect._runtime.destination import Destination, gap_error, initial_positions
from streambus_connect._runtime.positions import advanced, positions_after
from streambus_connect._runtime.replays import without_foreign_replays

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client import Producer, RecordColumns
    from streambus_connect._config.options import BatchSinkOptions
    from streambus_connect._plugin import Sink
    from streambus_connect._runtime.task import Task

_POLL_S = 0.2
_IDLE_INTERVAL_S = 10
"""How often an idle sink stores positions that have moved over transaction markers."""
_RECORD_OVERHEAD_BYTES, _BATCH_OVERHEAD_BYTES = 100, 500
"""The memory of Python's objects, so that `flush_bytes` also bounds a buffer of tiny records."""


def size_bytes(batch: RecordColumns) -> int:
    """The memory that a batch takes."""
    headers = [value for pairs in batch.headers or () for _, value in pairs]
    content = sum(map(len, filter(None, [*batch.keys, *batch.values, *headers])))
    objects = batch.record_count + len(headers)
    return content + objects * _RECORD_OVERHEAD_BYTES + _BATCH_OVERHEAD_BYTES


class Attempt:
    """Writes the partitions that the group assigns, each in its own order."""

    def __init__(
        self, task: Task, options: BatchSinkOptions, sink: Sink, producer: Producer
    ) -> None:
        self._task = task
        self._options = options
        self._flush_s = (sink.flush_ms if options.flush_ms is None else options.flush_ms) / 1000
        self._flush_bytes = options.flush_bytes or sink.flush_bytes
        self._destination = Destination(task, sink, producer)
        self._read: dict[TopicPartition, Position] = {}  # including the buffered records
        self._buffer: list[RecordColumns] = []
        self._buffer_bytes = 0
        self._flush_at = math.inf
        self._consumer = task.cluster.consumer(
            *options.topics,
            group=task.connector.group,
            commit="manual",
            wait_for_topics=True,
            on_assigned=self._on_assigned,
            on_revoked=self._on_revoked,
        )

    def run(self) -> None:
        """Run until the task is stopped, or an error ends the attempt."""
        task = self._task
        with self._consumer as consumer:
            while not task.stopping.is_set():
                self._poll(min(max(self._flush_at - time.monotonic(), 0), _POLL_S))
                if self._buffer_bytes >= self._flush_bytes or time.monotonic() >= self._flush_at:
                    self._flush()
                elif self._buffer and task.failures:  # only a write can prove the recovery
                    self._flush_at = min(self._flush_at, time.monotonic() + 1)
                else:
                    task.on_idle(consumer.health())
            self._flush()

    def _on_assigned(self, partitions: list[TopicPartition]) -> None:
        partitions = [each for each in partitions if self._options.reads(each.topic)]
        for where, offset in self._start(partitions).items():
            self._consumer.seek(*where, offset)

    def _start(self, partitions: list[TopicPartition]) -> dict[TopicPartition, int]:
        """Take over partitions. Return the offsets of those that do not start at the group's."""
        stored = dict(self._destination.load(partitions))
        stored |= initial_positions(self._task, self._options, partitions - stored.keys())
        committed = self._consumer.committed() if len(stored) < len(partitions) else {}
        for where in partitions:
            self._read[where] = stored.get(where, Position(0))
            if where not in stored and committed.get(where):
                self._task.context.warn(
                    f"the destination has no position for {where}, so the sink starts at its"
                    f" group's offset {committed[where]}; `reset` can select earlier records"
                )
        self._flush_at = min(self._flush_at, time.monotonic() + _IDLE_INTERVAL_S)
        return {where: each.offset for where, each in stored.items()}

    def _on_revoked(self, partitions: list[TopicPartition]) -> None:
        for where in partitions:
            self._read.pop(where, None)
        self._buffer = [each for each in self._buffer if each[:2] in self._read]
        self._buffer_bytes = sum(map(size_bytes, self._buffer))

    def _poll(self, wait_s: float) -> None:
        if (batch := next(self._consumer.batches(wait_s), None)) is None:
            return
        where = TopicPartition(batch.topic, batch.partition)
        if where in self._read:  # and not an internal topic that matches a pattern
            self._require_from(self._read[where].offset, batch)
            self._add([batch], size_bytes(batch))

    def _require_from(self, offset: int, batch: RecordColumns) -> None:
        if batch.offsets[0] < offset:
            where = TopicPartition(batch.topic, batch.partition)
            raise gap_error(self._task, f"{where} was re-created or truncated", where)

    def _add(self, batches: list[RecordColumns], added_bytes: int) -> None:
        if not self._buffer:
            self._flush_at = time.monotonic() + self._flush_s
        self._read |= positions_after(batches)
        self._buffer += batches
        self._buffer_bytes += added_bytes

    def _offsets(self) -> dict[TopicPartition, int]:
        """The offset of each partition up to which all records are written or buffered."""
        return self._consumer.positions()

    def _commit(self, _offsets: Mapping[TopicPartition, int], /) -> None:
        with suppress(PartitionLostError):
            self._consumer.commit()

    def _flush(self) -> None:
        if self._consumer.assignment():
            offsets = self._offsets()
            target = {
                where: advanced(position, offsets.get(where, 0))
                for where, position in self._read.items()
                if position.offset
            }
            batches = without_foreign_replays(self._buffer, self._task.connector.group)
            self._destination.write(batches, target)
            self._commit(offsets)
        self._buffer, self._buffer_bytes = [], 0
        self._flush_at = time.monotonic() + max(self._flush_s, _IDLE_INTERVAL_S)
