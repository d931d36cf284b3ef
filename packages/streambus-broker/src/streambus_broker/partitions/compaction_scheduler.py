"""Log compaction: the leader schedules each compaction, and every replica runs it.

One log is cleaned at a time, in slices of less than a millisecond. The event loop serves clients
between slices; these pauses grow under load. A damaged batch stops only its own log's compaction,
and the broker's health check reports it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import anyio.to_thread

from streambus_broker.errors import CompactionError, RefusedError
from streambus_broker.log.cleaner import clean
from streambus_broker.log.compaction import (
    DIRTY_BYTES_MIN,
    NO_MARK,
    LaggedEndOffsets,
    encode_mark,
    next_mark,
)
from streambus_broker.log.keys import batch_key, partition_prefix
from streambus_broker.partitions.append import append_internal
from streambus_protocol.errors import BatchError
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.telemetry.logs import Logger

_BUSY_S, _PAUSE_S = 0.000_1, 0.002
_RECLAIM_SHARE = 0.1
"""The fraction of a log's bytes that log compaction must remove to trigger an SSTable merge.

The merge frees the disk space of the removed records.
"""


class Compactor:
    """Schedules and runs the compaction of this broker's logs.

    Args:
        node: This broker.
        logger: Logs each compaction.
    """

    def __init__(self, node: Node, logger: Logger) -> None:
        self._node = node
        self._logger = logger
        self._unreclaimed: dict[int, int] = {}
        self._aged = LaggedEndOffsets(node.config.backup_compaction_lag_ms / 1000)

    async def compact(self) -> None:
        """Run one compaction pass over all partitions.

        Raises:
            CompactionError: Some partitions could not be compacted; all others were.
        """
        node, problems = self._node, []
        now_ms = node.retention_now_ms() if node.is_caught_up else None
        for replica in list(node.replicas.values()):
            log = replica.stored.log
            try:
                # Scheduling a compaction appends a control batch. During an import, that would use
                # up an offset that belongs to the source cluster.
                compacts = log.settings.compacts and not log.settings.importing
                if now_ms is not None and replica.leading is not None and compacts:
                    self._maybe_schedule(replica, now_ms)
                    await asyncio.sleep(0)
                if log.compaction.is_due(log.high_watermark):
                    await self._clean(replica)
            except StorageError as error:
                node.storage.record_failure("compact", error)
                return
            except BatchError as error:
                problems.append(f"{log.topic}[{log.partition}]: {error}")
        if problems:
            raise CompactionError(problems)

    def _maybe_schedule(self, replica: Replica, now_ms: int) -> None:
        """Schedule a compaction by appending a control batch (a mark), if one is needed.

        The log must be dirty enough, and this replica must have finished the previous compaction.
        """
        stored, leader_state = replica.stored, replica.leading
        assert leader_state is not None
        log = stored.log
        # Not `log.stable_offset`: DeleteRecords can move that into an open transaction.
        stop = log.transactions.stable_offset(log.high_watermark)
        if self._node.state.backup is not None:
            aged = self._aged.end(log.partition_id, log.high_watermark, self._node.steady_s())
            stop = min(stop, aged)
        compaction = log.compaction
        last = compaction.marks[-1] if compaction.marks else NO_MARK
        if last.offset >= log.high_watermark or compaction.is_due(log.high_watermark):
            return
        new_bytes = log.end_position - max(log.start_position, compaction.clean_position)
        has_deadline = compaction.deletions or log.settings.max_compaction_lag_ms >= 0
        if new_bytes < DIRTY_BYTES_MIN and not has_deadline:
            return
        lagging_offsets = [
            follower.fetch_offset
            for number, follower in leader_state.followers.items()
            if number not in leader_state.in_sync and follower.fetch_offset >= 0
        ]
        dirty_range = stored.store.dirty_range(log, stop, now_ms)
        mark = next_mark(
            compaction, last, dirty_range, log.settings, now_ms, min(lagging_offsets, default=None)
        )
        if mark is not None:
            producers = log.producers.encode(log.next_offset)
            try:
                append_internal(
                    self._node, replica, encode_mark(mark, producers, max(0, log.max_timestamp_ms))
                )
            except RefusedError:
                return  # this broker has lost the leadership, or is about to

    async def _clean(self, replica: Replica) -> None:
        """Run a log's scheduled compaction; stop if the log is truncated or leaves this broker."""
        node, stored = self._node, replica.stored
        log, truncation_count = stored.log, stored.write_position().cuts
        before_bytes = log.size_bytes
        run = clean(stored.store.tree, log)
        result = None
        try:
            while True:
                work = run.send(result)
                result = None if work is None else await anyio.to_thread.run_sync(work)
                await self._yield_to_loop()
                is_removed = node.replicas.get(replica.partition_id) is not replica
                if is_removed or node.closing or stored.write_position().cuts != truncation_count:
                    return
        except StopIteration:
            pass
        finally:
            run.close()
        stored.store.tail.invalidate(replica.partition_id)  # the cache has uncompacted batches
        removed_bytes = max(0, before_bytes - log.size_bytes)
        node.compaction_removed_bytes += removed_bytes
        self._logger.info(
            "compact",
            "log compacted",
            topic=log.topic,
            partition=log.partition,
            removed_bytes=removed_bytes,
            size_bytes=log.size_bytes,
        )
        await self._reclaim(replica, removed_bytes)

    async def _yield_to_loop(self) -> None:
        """Yield to the event loop, and pause for longer if it was busy."""
        loop = self._node.loop
        began_s = loop.time()
        await asyncio.sleep(0)
        if loop.time() - began_s > _BUSY_S:
            await asyncio.sleep(_PAUSE_S)

    async def _reclaim(self, replica: Replica, removed_bytes: int) -> None:
        """Merge a log's SSTables to free disk space after log compaction removed many records."""
        partition_id, log = replica.partition_id, replica.stored.log
        removed_bytes += self._unreclaimed.get(partition_id, 0)
        if removed_bytes < _RECLAIM_SHARE * log.size_bytes:
            self._unreclaimed[partition_id] = removed_bytes
            return
        self._unreclaimed.pop(partition_id, None)
        stop = batch_key(partition_id, log.compaction.cleaned_to)
        await anyio.to_thread.run_sync(
            replica.stored.store.tree.compact,
            partition_prefix(partition_id),
            stop,
            abandon_on_cancel=True,  # closing the tree stops the merge
        )
