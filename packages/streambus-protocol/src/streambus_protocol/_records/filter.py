"""A batch without some of its records: what compaction leaves of it.

The result depends only on the original batch and the remaining records, not on the number of
rounds. So replicas that cleaned at different times are equal.
"""

from __future__ import annotations

from itertools import compress as select
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from streambus_protocol._records.columns import Columns, fit_columns
from streambus_protocol._records.compression import compress
from streambus_protocol._records.header import (
    BATCH_HEADER_BYTES,
    CHECKED_HEADER,
    KAFKA_MAGIC,
    LOG_APPEND_TIME,
    MAGIC,
    PREFIX,
    THINNED,
)
from streambus_protocol._wire.packing import pack_value

if TYPE_CHECKING:
    from collections.abc import Sequence


def thin_batch(columns: Columns, kept: Sequence[bool]) -> bytes:
    """Re-encode an opened batch without some of its records.

    It covers the offsets and sequence numbers of the removed records, and keeps its codec, even
    where that makes it larger. Kafka's records become columns, unless they exceed the limits of
    columns: then they stay in Kafka's format.

    Args:
        columns: The opened batch.
        kept: For each record whether it stays; at least one does.
    """
    header = columns.header
    deltas = columns.timestamp_deltas
    if deltas is not None:
        deltas = list(select(deltas, kept))
    offset_deltas = list(select(columns.offset_deltas or range(header.record_count), kept))
    values = list(select(columns.values, kept))
    keys = None if columns.keys is None else list(select(columns.keys, kept))
    flat_headers = (
        None if columns.flat_headers is None else list(select(columns.flat_headers, kept))
    )
    max_timestamp_ms = header.max_timestamp_ms
    if not header.flags & LOG_APPEND_TIME:
        largest_ms = header.base_timestamp_ms + (max(deltas) if deltas is not None else 0)
        max_timestamp_ms = max(-(2**63), min(largest_ms, 2**63 - 1))  # a producer may send any sum
    if header.magic == KAFKA_MAGIC and not fit_columns(deltas, flat_headers):
        from streambus_protocol.kafka._stored import store_columns  # loaded by who needs it

        left = header._replace(record_count=len(values), max_timestamp_ms=max_timestamp_ms)
        return store_columns(Columns(left, values, keys, deltas, flat_headers, offset_deltas))
    plain = pack_value([values, keys, deltas, flat_headers, offset_deltas])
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
