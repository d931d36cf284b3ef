"""Decides which part of a log is past its topic's retention. Pure.

Retention uses the running maximum of timestamps. So a batch with an old timestamp is not deleted
from the middle of the log. A batch with a timestamp in the future delays the deletion of later
batches, but not of earlier batches.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog


class Expiry(NamedTuple):
    """The time and size bounds for deleting a log's oldest batches.

    A batch is deleted if either bound covers it. A bound of None does not apply.

    Attributes:
        before_timestamp_ms: Delete batches whose running maximum timestamp is lower.
        excess_bytes: Delete batches up to this total size.
    """

    before_timestamp_ms: int | None
    excess_bytes: int | None


def find_expired(log: PartitionLog, now_ms: int | None) -> Expiry | None:
    """Find the part of ``log`` that has expired at ``now_ms``; None if there is none.

    If ``now_ms`` is None, only retention by size applies. A log that is being imported never
    expires: it deletes only the records that its source has deleted.
    """
    settings = log.settings
    if settings.importing:
        return None
    if log.local_start_offset >= log.high_watermark or "delete" not in settings.cleanup_policy:
        return None
    before_timestamp_ms = excess_bytes = None
    if settings.retention_ms >= 0 and now_ms is not None:
        before_timestamp_ms = now_ms - settings.retention_ms
    if 0 <= settings.retention_bytes < log.size_bytes:
        excess_bytes = log.size_bytes - settings.retention_bytes
    if before_timestamp_ms is None and excess_bytes is None:
        return None
    return Expiry(before_timestamp_ms, excess_bytes)
