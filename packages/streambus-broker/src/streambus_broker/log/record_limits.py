"""A topic's limits on the timestamps and sizes of single records (KIP-937). Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_protocol import Codec, ErrorCode, ProtocolError, decode_columns

if TYPE_CHECKING:
    from streambus_broker.config.topics import TopicSettings
    from streambus_protocol import BatchHeader, Columns

_NO_TIMESTAMP = -1


class TimestampError(ProtocolError):
    """Records are too old or too new for their topic; nothing of their batch was appended.

    Attributes:
        indexes: The positions of these records in the batch.
    """

    code = ErrorCode.INVALID_TIMESTAMP

    def __init__(self, indexes: list[int], timestamp_ms: int, low: float, high: float) -> None:
        super().__init__(f"timestamp {timestamp_ms} is out of the topic's range, [{low}, {high}]")
        self.indexes = indexes


class RecordSizeError(ProtocolError):
    """A compressed record is too large for its topic; nothing of its batch was appended."""

    code = ErrorCode.MESSAGE_TOO_LARGE

    def __init__(self, size_bytes: int, bytes_max: int) -> None:
        super().__init__(
            f"a record has {size_bytes} bytes when decompressed; the topic allows {bytes_max}"
        )


def check_limits(settings: TopicSettings, batch: bytes, header: BatchHeader, now_ms: int) -> None:
    """Check the records of a verified batch; it is decoded only if the header does not suffice.

    Raises:
        TimestampError, RecordSizeError: A record exceeds a limit.
        BatchError: The columns are corrupt or too large.
    """
    if settings.decompressed_bytes_max != -1 and header.codec != Codec.NONE:
        columns = decode_columns(batch, verify=False)
        size_bytes = max(_size_of(columns, index) for index in range(header.record_count))
        if size_bytes > settings.decompressed_bytes_max:
            raise RecordSizeError(size_bytes, settings.decompressed_bytes_max)
    before_ms, after_ms = settings.timestamp_before_ms_max, settings.timestamp_after_ms_max
    low = -math.inf if before_ms == -1 else now_ms - before_ms
    high = math.inf if after_ms == -1 else now_ms + after_ms
    may_exceed = before_ms != -1 or header.max_timestamp_ms > high
    if may_exceed and settings.message_timestamp_type == "create_time":
        times = decode_columns(batch, verify=False).timestamps_ms
        wrong = [at for at, ms in enumerate(times) if ms != _NO_TIMESTAMP and not low <= ms <= high]
        if wrong:
            raise TimestampError(wrong, times[wrong[0]], low, high)


def _size_of(columns: Columns, index: int) -> int:
    key = columns.keys[index] if columns.keys else None
    headers = columns.flat_headers[index] if columns.flat_headers else None
    return sum(len(part) for part in (key, columns.values[index], *(headers or ())) if part)
