"""Tracks the logs changed by `streambus storage repair` until they are replicated afresh.

A repair can leave a gap anywhere in a log, and can lose the state stored with the log. So a
repaired replica leaves the in-sync set, and fetches from the leader as if its log were empty. The
old records are dropped only when a leader has responded: until then an unclean election can still
use them.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.log.keys import ALL_PARTITIONS, KEY, repaired_key, state_key_partition
from streambus_storage import StorageError, WriteBatch

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_storage import LSMTree


class RepairedLogs:
    """The ids of the repaired logs, kept in the data tree.

    Args:
        tree: The data tree.

    Attributes:
        ids: The partition ids; `ALL_PARTITIONS` until `expand` is called.

    Raises:
        StorageError: The tree cannot be read.
    """

    def __init__(self, tree: LSMTree) -> None:
        self._tree = tree
        marks = tree.scan(repaired_key(ALL_PARTITIONS), KEY.pack(0, 6 << 61))
        with contextlib.closing(marks):
            self.ids = {state_key_partition(bytes(key)) for key, _ in marks}

    def expand(self, held: Iterable[int]) -> None:
        """Replace the `ALL_PARTITIONS` flag left by a repair with a flag per local partition."""
        if ALL_PARTITIONS not in self.ids:
            return
        self.ids = (self.ids | set(held)) - {ALL_PARTITIONS}
        batch = WriteBatch()
        batch.delete(repaired_key(ALL_PARTITIONS))
        for partition_id in sorted(self.ids):
            batch.put(repaired_key(partition_id), b"")
        with contextlib.suppress(StorageError):  # on failure, the next start flags all logs again
            self._tree.write(batch)

    def clear(self, partition_id: int) -> None:
        """Clear a log's repaired flag, because it was emptied or its replica became the leader."""
        if partition_id in self.ids:
            self.ids.remove(partition_id)
            with contextlib.suppress(StorageError):  # on failure, the flag returns at next start
                self._tree.delete(repaired_key(partition_id))
