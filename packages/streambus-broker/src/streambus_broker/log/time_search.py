"""Searches one batch by time, for local and remote logs alike. Pure."""

from __future__ import annotations

from streambus_broker.log.compaction import is_control
from streambus_broker.log.partition import NO_TIMESTAMP
from streambus_protocol import BatchHeader, NamedTuple, decode_columns


class FoundRecord(NamedTuple):
    """A record that a search by time found."""

    offset: int
    timestamp_ms: int
    leader_epoch: int


def find_in_batch(
    header: BatchHeader, batch: memoryview, arrived_ms: int, start: int, timestamp_ms: int
) -> FoundRecord | None:
    """Find the first record from the offset ``start`` on that is not older than a time.

    A batch without timestamps always matches, with the time ``arrived_ms``.
    """
    first = max(header.base_offset, start)
    if header.max_timestamp_ms == NO_TIMESTAMP and first < header.next_offset:
        return FoundRecord(first, arrived_ms, header.leader_epoch)
    if header.max_timestamp_ms >= timestamp_ms and not is_control(header):
        columns = decode_columns(batch)
        for offset, record_ms in zip(columns.offsets, columns.timestamps_ms, strict=True):
            if record_ms >= timestamp_ms and offset >= start:
                return FoundRecord(offset, record_ms, header.leader_epoch)
    return None
