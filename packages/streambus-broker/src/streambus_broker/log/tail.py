"""An in-memory cache of each partition's newest batches, with one shared size limit.

Consumers at the end of a log are served from here without touching the tree. The values are the
same objects that the tree's memtable holds, so they cost extra memory only after a flush.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import accumulate, takewhile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

_ENTRY_OVERHEAD_BYTES = 200  # two lists, a deque slot and the bytes object
_SHRINK_SHARE = 32  # this share of the limit is freed at once when the cache is full
_COMPACT_AT = 8  # evicted entries that accumulate before a partition's lists are trimmed


class _Tail:
    """The entries of one partition; those before ``head`` are evicted.

    An entry covers the offsets from the end of the entry before it (for the first one, from
    `start_offset`) to its own end. That includes a gap in front of its batch.
    """

    __slots__ = ("head", "next_offsets", "start_offset", "values")

    def __init__(self, start_offset: int) -> None:
        self.start_offset = start_offset
        self.next_offsets: list[int] = []
        self.values: list[bytes] = []
        self.head = 0


class TailCache:
    """A cache of recently appended batches; the oldest are evicted first.

    Args:
        bytes_max: The memory limit for all entries together; 0 keeps nothing.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.held_bytes = 0
        self._tails: dict[int, _Tail] = {}
        self._order: deque[_Tail] = deque()  # a slot for each entry
        self._stale_count = 0  # slots of forgotten partitions since the last sweep

    def extend(
        self,
        partition_id: int,
        base_offset: int,
        next_offsets: Collection[int],
        values: Collection[bytes],
    ) -> None:
        """Cache batches that were just appended, and evict the oldest entries if necessary."""
        if not self.bytes_max:
            return
        tail = self._tails.get(partition_id)
        if tail is None:
            tail = self._tails[partition_id] = _Tail(base_offset)
        tail.next_offsets += next_offsets
        tail.values += values
        count = len(values)
        self._order.extend([tail] * count)
        self.held_bytes += sum(map(len, values), count * _ENTRY_OVERHEAD_BYTES)
        if self.held_bytes > self.bytes_max:
            self._evict()

    def end_offset(self, partition_id: int) -> int:
        """The offset after a partition's last cached batch; -1 if none is cached."""
        tail = self._tails.get(partition_id)
        return -1 if tail is None or tail.head == len(tail.values) else tail.next_offsets[-1]

    def read(
        self, partition_id: int, offset: int, stop_offset: int, bytes_max: int
    ) -> list[bytes] | None:
        """Read batches, starting with the batch that holds ``offset``.

        Args:
            partition_id: The partition.
            offset: The first offset wanted.
            stop_offset: Batches that end after this offset are not returned, not even the first.
            bytes_max: Stop before a batch that would exceed this total size. The first batch is
                exempt.

        Returns:
            The batches as stored, each prefixed with its position and running maximum timestamp;
            None if the cache does not reach back to ``offset``. If ``offset`` lies in a gap, the
            first value is the batch after the gap.
        """
        try:
            tail = self._tails[partition_id]
            first = bisect_right(ends := tail.next_offsets, offset)
            if first < tail.head or offset < tail.start_offset:
                return None
            if ends[first] == stop_offset:
                return [tail.values[first]]
        except LookupError:
            return None
        values, stop = tail.values, bisect_right(ends, stop_offset, first)
        totals = accumulate(map(len, map(values.__getitem__, range(first, stop))))
        count = len([*takewhile(bytes_max.__ge__, totals)]) or first < stop
        return values[first : first + count]

    def invalidate(self, partition_id: int) -> None:
        """Drop a partition's entries: it was deleted, or its log was truncated."""
        tail = self._tails.pop(partition_id, None)
        if tail is not None:
            self._free_entries(tail)

    def _evict(self) -> None:
        """Evict the oldest entries; evicting more than necessary amortizes the cost."""
        order, held_bytes = self._order, self.held_bytes
        target_bytes = self.bytes_max - self.bytes_max // _SHRINK_SHARE
        touched: dict[_Tail, None] = {}
        while held_bytes > target_bytes and order:
            tail = order.popleft()
            head = tail.head
            if head < len(tail.values):
                held_bytes -= len(tail.values[head]) + _ENTRY_OVERHEAD_BYTES
                tail.values[head] = b""
                tail.head = head + 1
                touched[tail] = None
        self.held_bytes = held_bytes
        for tail in touched:
            if tail.head >= _COMPACT_AT and tail.head * 2 >= len(tail.values):
                tail.start_offset = tail.next_offsets[tail.head - 1]
                del tail.next_offsets[: tail.head], tail.values[: tail.head]
                tail.head = 0

    def _free_entries(self, tail: _Tail) -> None:
        """Free a partition's cached batches.

        The eviction queue is cleaned up only once half of its entries are stale.
        """
        self.held_bytes -= sum(
            len(each) + _ENTRY_OVERHEAD_BYTES for each in tail.values[tail.head :]
        )
        self._stale_count += len(tail.values) - tail.head
        tail.values.clear()
        tail.next_offsets.clear()
        if 2 * self._stale_count > len(self._order):
            self._order = deque(entry for entry in self._order if entry.values)
            self._stale_count = 0
