"""Makes the coordination log consistent with truncated partitions. Pure.

After a restore or a recovery, a group may have committed an offset beyond the surviving records.
The offset is rewound to the partition's end; otherwise the group would skip new records.

A producer that still runs may have an open transaction that has lost some of its records. Its
commit would cover only the surviving records. So open transactions are aborted, and all
transactional ids are fenced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import Entry, Key, Kind, OffsetUpdate, encode_entries
from streambus_broker.coordinators.group.membership import leave
from streambus_broker.coordinators.group.offsets import store_generation
from streambus_broker.coordinators.recovery import clamp_offsets
from streambus_broker.coordinators.txn.transactional_ids import fence_all
from streambus_protocol import encode_batch

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from streambus_broker.coordinators.shard import Shard

_ENTRIES_MAX = 250
"""The maximum number of entries in a batch; chosen to fit even with the longest names."""


def build_corrections(shard: Shard, ends: Mapping[int, int], now_ms: int) -> list[Entry]:
    """Return the entries that adjust offsets and transactions to truncated partitions.

    Args:
        shard: The state of one partition of the coordination log.
        ends: The end offset of every partition, by id.
        now_ms: The time of the aborts.
    """
    entries = clamp_offsets(shard, ends)
    # Members of classic groups have to join again, and then read the corrected offsets.
    for name, group in shard.groups.items():
        if group.classic and group.value:
            entries += store_generation(group, name, group.value.kind, None, now_ms)
        entries += leave(group, [each for each, one in group.members.items() if one.classic])
    for (name, transaction_id), value in shard.transactions.pending.items():
        offsets = tuple(_clamp_offset(OffsetUpdate(*each), ends) for each in value.offsets)
        if offsets != value.offsets:
            key = Key(Kind.PENDING, name, transaction_id)
            entries.append(Entry(key, value._replace(offsets=offsets)))
    return entries + fence_all(shard.transactions, now_ms)


def encode_batches(
    entries: Sequence[Entry], offset: int, now_ms: int
) -> Iterator[tuple[bytes, int]]:
    """Encode entries as batches starting at ``offset``; yield each with its record count."""
    for first in range(0, len(entries), _ENTRIES_MAX):
        keys, values = encode_entries(entries[first : first + _ENTRIES_MAX])
        batch = encode_batch(values, keys, base_timestamp_ms=now_ms, base_offset=offset + first)
        yield batch, len(keys)


def _clamp_offset(held: OffsetUpdate, ends: Mapping[int, int]) -> OffsetUpdate:
    end = ends.get(held.partition_id, held.offset)
    return held._replace(offset=end, leader_epoch=-1) if held.offset > end else held
