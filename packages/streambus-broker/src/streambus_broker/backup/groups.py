"""Corrects the restored coordination log: group offsets, transactions and producers. Pure.

The coordination log and the other partitions are saved as they were at one moment, give or take
network delay. So a group may have committed a record that is not among those restored. Its offset
is then set back to the partition's end.

A producer that still runs may have written records after the moment. Its commit would count only
for the remaining ones. So open transactions are aborted, and all transactional ids are fenced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import ClaimValue, Entry, Key, Kind, encode_entry
from streambus_broker.coordinators.named_producers import fence_all
from streambus_broker.coordinators.shard import Shard
from streambus_protocol import decode_columns, encode_batch, iterate_batches

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_broker.backup.plan import Part

_ENTRIES_MAX = 500
"""So many entries fit into one batch, even with the longest names."""


class GroupEnds:
    """Finds committed offsets beyond the restored ends, and corrects them.

    Args:
        parts: Every restored partition, by id.
        time_ms: The moment; corrections carry it.

    Attributes:
        shards: The coordination log's state at the moment, by partition id.
    """

    def __init__(self, parts: Mapping[int, Part], time_ms: int) -> None:
        self._time_ms = time_ms
        self._parts = parts
        self.shards: dict[int, Shard] = {}

    def play(self, partition_id: int, batches: bytes | memoryview) -> None:
        """Replay a part of the coordination log, up to its end at the moment.

        Raises:
            ValueError: The batches hold a record that is not an entry.
        """
        shard = self.shards.setdefault(partition_id, Shard())
        end = self._parts[partition_id].end.end_offset
        for header, view in iterate_batches(batches):
            if header.next_offset > end:
                break
            columns = decode_columns(view)
            keys = columns.keys or [None] * len(columns.values)
            for offset, key, value in zip(columns.offsets, keys, columns.values, strict=True):
                shard.play(offset, key, value)

    def corrections(self) -> Iterator[tuple[int, bytes, int]]:
        """Give the batches for each part of the coordination log, in their order.

        Yields:
            The partition's id, a batch behind its end, and how many records that has.
        """
        for partition_id, shard in self.shards.items():
            entries = [
                Entry(Key(Kind.CLAIM, name, part), self._within(claim, part))
                for name, group in shard.groups.items()
                for part, claim in group.claims.items()
                if self._is_beyond(claim, part)
            ]
            entries += fence_all(shard.transactions, self._time_ms)
            for first in range(0, len(entries), _ENTRIES_MAX):
                some = entries[first : first + _ENTRIES_MAX]
                keys, values = zip(*map(encode_entry, some), strict=True)
                end = self._parts[partition_id].end.end_offset + first
                batch = encode_batch(values, keys, base_timestamp_ms=self._time_ms, base_offset=end)
                yield partition_id, batch, len(some)

    def _is_beyond(self, claim: ClaimValue, partition_id: int) -> bool:
        part = self._parts.get(partition_id)
        if part is None:
            return False
        reached = max([claim.offset, *(stop for _, stop in claim.finished)])
        return reached > part.end.end_offset

    def _within(self, claim: ClaimValue, partition_id: int) -> ClaimValue:
        end = self._parts[partition_id].end.end_offset
        finished = tuple((start, min(stop, end)) for start, stop in claim.finished if start < end)
        return claim._replace(offset=min(claim.offset, end), finished=finished)
