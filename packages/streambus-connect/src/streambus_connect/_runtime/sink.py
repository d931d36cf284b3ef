"""One attempt of an exactly-once sink: collect records, and write them with their positions.

The destination's positions decide where to read. The group only distributes the partitions; its
offsets supply the lag, and the start of a partition that the destination does not know.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client.errors import PartitionLostError
from streambus_connect._plugin import Position
from streambus_connect._runtime.destination import Destination, gap_error, initial_positions
from streambus_connect._runtime.positions import advanced, positions_after

if TYPE_CHECKING:
    from streambus_client import Producer, RecordColumns, TopicPartition
    from streambus_connect._config.options import BatchSinkOptions
    from streambus_connect._plugin import Sink
    from streambus_connect._runtime.task import Task

_POLL_S = 0.2
_IDLE_INTERVAL_S = 10
"""How often an idle sink stores positions that have moved over transaction markers."""
_RECORD_OVERHEAD_BYTES, _BATCH_OVERHEAD_BYTES = 100, 500
"""The memory of Python's objects, so that `flush_bytes` also bounds a buffer of tiny records."""


def run_sink(task: Task, options: BatchSinkOptions) -> None:
    """Run until the task is stopped, or an error ends the attempt."""
    with task.plugin() as sink, task.cluster.producer() as producer:
        _Attempt(task, options, sink, producer).run()


def _size_bytes(batch: RecordColumns) -> int:
    headers = [value for pairs in batch.headers or () for _, value in pairs]
    content = sum(map(len, filter(None, [*batch.keys, *batch.values, *headers])))
    objects = batch.record_count + len(headers)
    return content + objects * _RECORD_OVERHEAD_BYTES + _BATCH_OVERHEAD_BYTES


class _Attempt:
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
        task = self._task
        with self._consumer as consumer:
            while not task.stopping.is_set():
                wait_s = min(max(self._flush_at - time.monotonic(), 0), _POLL_S)
                if (batch := next(consumer.batches(wait_s), None)) is not None:
                    self._add(batch)
                if self._buffer_bytes >= self._flush_bytes or time.monotonic() >= self._flush_at:
                    self._flush()
                elif self._buffer and task.failures:  # only a write can prove the recovery
                    self._flush_at = min(self._flush_at, time.monotonic() + 1)
                else:
                    task.on_idle(consumer.health())
            self._flush()

    def _on_assigned(self, partitions: list[TopicPartition]) -> None:
        partitions = [each for each in partitions if self._options.reads(each.topic)]
        stored = dict(self._destination.load(partitions))
        stored |= initial_positions(self._task, self._options, partitions - stored.keys())
        committed = self._consumer.committed() if len(stored) < len(partitions) else {}
        for where in partitions:
            self._read[where] = stored.get(where, Position(0))
            if where in stored:
                self._consumer.seek(*where, stored[where].offset)
            elif committed.get(where):
                self._task.context.warn(
                    f"the destination has no position for {where}, so the sink starts at its"
                    f" group's offset {committed[where]}; `reset` can select earlier records"
                )
        self._flush_at = min(self._flush_at, time.monotonic() + _IDLE_INTERVAL_S)

    def _on_revoked(self, partitions: list[TopicPartition]) -> None:
        for where in partitions:
            self._read.pop(where, None)
        self._buffer = [each for each in self._buffer if each[:2] in self._read]
        self._buffer_bytes = sum(map(_size_bytes, self._buffer))

    def _add(self, batch: RecordColumns) -> None:
        [(where, position)] = positions_after([batch]).items()
        if where not in self._read:  # an internal topic that matches a pattern
            return
        if batch.offsets[0] < self._read[where].offset:
            raise gap_error(self._task, f"{where} was re-created or truncated", where)
        if not self._buffer:
            self._flush_at = time.monotonic() + self._flush_s
        self._read[where] = position
        self._buffer.append(batch)
        self._buffer_bytes += _size_bytes(batch)

    def _flush(self) -> None:
        if self._consumer.assignment():
            offsets = self._consumer.positions()
            target = {
                where: advanced(position, offsets.get(where, 0))
                for where, position in self._read.items()
                if position.offset
            }
            self._destination.write(self._buffer, target)
            with suppress(PartitionLostError):
                self._consumer.commit()
        self._buffer, self._buffer_bytes = [], 0
        self._flush_at = time.monotonic() + max(self._flush_s, _IDLE_INTERVAL_S)
