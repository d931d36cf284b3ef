"""Stores the time now and then, so that a broker notices a clock jump across a restart."""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING

from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_storage import LSMTree

_KEY = b"cluster/time"
_DOUBTED_KEY = b"cluster/doubted_time"
_INTERVAL_S = 600.0


def stored_time_ms(meta: LSMTree) -> int:
    """The last time of which a broker was certain; 0 if none is stored."""
    return int.from_bytes(meta.get(_KEY) or b"", "big")


class StoredTime:
    """Gives a broker's clock the time of its previous run, and keeps that time current."""

    def __init__(self, node: Node, meta: LSMTree) -> None:
        self._node = node
        self._meta = meta
        self._due_s = -math.inf
        self._doubted_ms = int.from_bytes(meta.get(_DOUBTED_KEY) or b"", "big")
        if stored_ms := stored_time_ms(meta):
            node.time.resume_from(stored_ms, self._doubted_ms)

    def check(self) -> float:
        """Store the time if that is due; return the seconds until it is due again."""
        node, now_s = self._node, self._node.steady_s()
        is_writable = node.storage.error is None and not node.disk.is_low
        if is_writable and (doubted_ms := node.time.doubted_ms()) != self._doubted_ms:
            self._store(_DOUBTED_KEY, doubted_ms)
            self._doubted_ms = doubted_ms
        if now_s >= self._due_s and is_writable and (time_ms := node.time.certain_ms()):
            self._store(_KEY, time_ms)
            self._due_s = now_s + _INTERVAL_S
        return self._due_s - now_s

    def _store(self, key: bytes, time_ms: int) -> None:
        with contextlib.suppress(StorageError):  # the quorum reports a failed metadata tree
            self._meta.put(key, time_ms.to_bytes(8, "big"))
