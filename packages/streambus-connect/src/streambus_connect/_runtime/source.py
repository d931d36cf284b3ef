"""One attempt of a source: become its owner, then commit each batch with its position."""

from __future__ import annotations

import math
import time
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING

import msgspec

from streambus_connect._failure_points import failure_points
from streambus_connect._plugin import Limits, Source
from streambus_connect._rows.tables import TableSource
from streambus_connect._runtime.checkpoints import Checkpoints, stored_position
from streambus_connect._runtime.markers import MarkerWriter
from streambus_connect._runtime.routing import Router
from streambus_connect.errors import FatalError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._config.options import SourceOptions
    from streambus_connect._runtime.task import Task

_PARTITIONS_MAX = 999
"""A transaction may write to 1,000 partitions, and the checkpoint takes one."""
_MOVED_INTERVAL_S, _IDLE_INTERVAL_S = 1, 10
"""The time between checkpoints without records, if the position has moved and if it has not."""
_STANDBY_S = 60
"""How long a standby keeps its instance: its own former session may still hold the source."""


class SourceInstance:
    """A task's instance of its source. A source that ``reopens`` is kept between attempts."""

    def __init__(self, task: Task) -> None:
        self._task, self._stack = task, ExitStack()
        self._source: Source | None = None

    @contextmanager
    def use(self) -> Iterator[Source]:
        """Yield the kept instance, or a new one."""
        source: Source = self._source or self._stack.enter_context(self._task.plugin())
        self._source = source
        try:
            yield source
        finally:
            if not source.reopens:
                self.close()

    def close(self) -> None:
        """Close the instance, if there is one."""
        self._source = None
        self._stack.close()


def run_source(task: Task, options: SourceOptions, instance: SourceInstance) -> None:
    """Run until the task is stopped, or an error ends the attempt."""
    producer = task.cluster.producer(
        partitioner=options.partitioner, compression=options.compression
    )
    with producer, closing(Checkpoints(task, producer)) as checkpoints:
        look_at = release_at = 0.0
        while not checkpoints.poll():
            if task.stopping.is_set():
                return
            if not (health := checkpoints.consumer.health()).partitions:
                if health.ok and not task.has_checkpoint and time.monotonic() > look_at:
                    stored_position(task)  # so that a standby also notices the checkpoint's loss
                    look_at = time.monotonic() + _IDLE_INTERVAL_S
                task.on_idle(health)
                if task.status.state != "standby":
                    release_at = time.monotonic() + _STANDBY_S
                elif time.monotonic() > release_at:
                    instance.close()
        limits = Limits()
        while not task.stopping.is_set():
            with instance.use() as source:
                source.open(checkpoints.position())
                limits = _copy(task, options, source, checkpoints, limits)


def _copy(
    task: Task, options: SourceOptions, source: Source, checkpoints: Checkpoints, limits: Limits
) -> Limits:
    """Commit batches until one cannot be committed whole; return the limits to read it again.

    Only the source knows the positions within a batch, so the runtime cannot split one.
    """
    router = Router(task, options)
    markers = MarkerWriter(task, options, source) if isinstance(source, TableSource) else None
    committed, committed_at = b"", -math.inf
    while not task.stopping.is_set():
        started = time.monotonic()
        records, position = source.read(limits)
        routed = router.route(records)
        if routed.invalid and options.dead_letters is None:
            [(index, reason)] = routed.invalid.items()
            if 0 < index < limits.records_max:
                return limits._replace(records_max=index)
            origin = records[index].origin or f"after the position {checkpoints.position()}"
            raise FatalError(
                f"invalid record ({origin}): {reason}", remedy="set dead_letters to skip it"
            )
        marked = markers.records(routed.records) if markers else []
        partitions = routed.partitions_max() + len({topic for topic, _, _ in marked})
        if partitions > _PARTITIONS_MAX and limits.records_max > 1:
            return limits._replace(records_max=min(limits.records_max, _PARTITIONS_MAX) * 9 // 10)

        encoded = msgspec.json.encode(position)
        interval_s = _IDLE_INTERVAL_S if encoded == committed else _MOVED_INTERVAL_S
        if records or marked or started >= committed_at + interval_s:
            subject = "records" if records else "position"
            with checkpoints.commit(position, subject) as transaction:
                routed.send(transaction, source.keyless_partition)
                for topic, key, value in marked:
                    transaction.send(topic, value, key=key, partition=0)
            committed, committed_at = encoded, time.monotonic()
            task.status.dead_letters += len(routed.invalid)
            task.on_progress(len(records) - len(routed.invalid))
            with failure_points(f"acknowledge {subject}"):
                source.committed(position)
        if not records:
            checkpoints.poll(max(started + limits.wait_s - time.monotonic(), 0))
            task.on_idle(checkpoints.consumer.health())
        del records, routed  # so that only one batch is in memory
    return limits
