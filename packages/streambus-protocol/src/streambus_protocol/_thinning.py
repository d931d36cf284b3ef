"""A batch without some of its records: what compaction leaves of it.

The result depends only on the original batch and the remaining records, not on the number of
rounds. So replicas that cleaned at different times are equal.
"""

from __future__ import annotations

from itertools import compress as select
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from streambus_protocol._batch_header import (
    BATCH_HEADER_BYTES,
    CHECKED_HEADER,
    LOG_APPEND_TIME,
    MAGIC,
    PREFIX,
    THINNED,
)
from streambus_protocol._codec import compress
from streambus_protocol._packing import pack_value

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_protocol._columns import Columns


def thin_batch(columns: Columns, kept: Sequence[bool]) -> bytes:
    """Re-encode an opened batch without some of its records.

    It covers the offsets and sequence numbers of the removed records, and keeps its codec, even
    where that makes it larger.

    Args:
        columns: The opened batch.
        kept: For each record whether it stays; at least one does.
    """
    header = columns.header
    deltas = columns.timestamp_deltas
    if deltas is not None:
        deltas = list(select(deltas, kept))
    offset_deltas = columns.offset_deltas or range(header.record_count)
    values = list(select(columns.values, kept))
    flat_headers = columns.flat_headers
    plain = pack_value(
        [
            values,
            None if columns.keys is None else list(select(columns.keys, kept)),
            deltas,
            None if flat_headers is None else list(select(flat_headers, kept)),
            list(select(offset_deltas, kept)),
        ]
    )
    max_timestamp_ms = header.max_timestamp_ms
    if not header.flags & LOG_APPEND_TIME:
        max_timestamp_ms = header.base_timestamp_ms + (max(deltas) if deltas is not None else 0)
    payload = compress(header.codec, plain)
    checked = (
        CHECKED_HEADER.pack(
            BATCH_HEADER_BYTES + len(payload),
            MAGIC,  # also for Kafka's records: the remaining ones become columns
            header.codec,
            header.flags | THINNED,
            len(values),
            header.last_offset_delta,
            len(plain),
            header.base_timestamp_ms,
            max_timestamp_ms,
            header.producer_id,
            header.base_sequence,
            header.producer_epoch,
            header.reserved,
        )
        + payload
    )
    digest = xxh3_64_intdigest(checked)
    return PREFIX.pack(header.base_offset, header.leader_epoch, digest) + checked
