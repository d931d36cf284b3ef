"""Replay of the coordination log. Every replica replays it, so a failover is fast.

A follower replays the committed part of the log. When it becomes the coordinator, it only has to
replay the short remainder of the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.shard import Shard
from streambus_protocol import decode_columns, iterate_batches

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.log.store import LogStore

_READ_BYTES = 64 * 1024


class Replay:
    """The state built from one replica's log, as far as it has been replayed.

    Args:
        store: The store that holds the log.
        log: The log to replay.

    Attributes:
        shard: The state.
    """

    def __init__(self, store: LogStore, log: PartitionLog) -> None:
        self.shard = Shard()
        self._store = store
        self._log = log
        self._truncation_count = log.setbacks

    @property
    def source_log(self) -> PartitionLog | None:
        """The log that this state reflects; None if the state no longer matches it.

        That happens when committed records were truncated, or deleted before being replayed.
        """
        log, replayed_to = self._log, self.shard.next_offset
        missed = replayed_to < log.local_start_offset and replayed_to > 0
        return None if missed or self._truncation_count != log.setbacks else log

    def replay_committed(self) -> bool:
        """Replay the next slice of the log, up to the high watermark; return whether more is left.

        Later records are not replayed, because they may still be truncated.
        """
        return self.replay_to(self._log.high_watermark)

    def replay_to(self, stop_offset: int) -> bool:
        """Replay a slice of the log before ``stop_offset``; return whether more is left.

        Raises:
            StorageError: The log cannot be read.
            ValueError: The log holds a record that is not an entry.
        """
        log, shard = self._log, self.shard
        offset = shard.next_offset = max(shard.next_offset, log.local_start_offset)
        if offset < stop_offset:
            data = self._store.read(log, offset, _READ_BYTES, stop_offset=stop_offset)
            for header, view in iterate_batches(data):
                columns = decode_columns(view)
                keys = columns.keys or [None] * len(columns.values)
                for record_offset, key, value in zip(
                    columns.offsets, keys, columns.values, strict=True
                ):
                    if record_offset >= offset:
                        shard.replay(record_offset, key, value)
                shard.next_offset = header.next_offset
            if not data:
                shard.next_offset = stop_offset  # the rest of the log is a gap
        return shard.next_offset < stop_offset
