"""A topic's limits on the timestamps (KIP-937), sizes and delays of single records. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_broker.log.delays import MALFORMED, delivery_times_ms, may_have_delays
from streambus_protocol import DELIVER_AT_HEADER, Codec, ErrorCode, ProtocolError, decode_columns

if TYPE_CHECKING:
    from streambus_broker.config.topics import TopicSettings
    from streambus_protocol import BatchHeader, Columns

_NO_TIMESTAMP = -1
_CLOCK_SKEW_MS = 5_000
"""A producer whose clock is ahead by this much can still use the whole ``delay_ms_max``."""


class TimestampError(ProtocolError):
    """Records are too old or too new for their topic; nothing of their batch was appended.

    Attributes:
        indexes: The positions of these records in the batch.
    """

    code = ErrorCode.INVALID_TIMESTAMP

    def __init__(self, indexes: list[int], timestamp_ms: int, low: float, high: float) -> None:
        super().__init__(f"timestamp {timestamp_ms} is out of the topic's range, [{low}, {high}]")
        self.indexes = indexes


class DelayError(ProtocolError):
    """Delivery times are malformed or too late; nothing of their batch was appended.

    Attributes:
        indexes: The positions of these records in the batch.
    """

    code = ErrorCode.INVALID_DELAY

    def __init__(self, indexes: list[int], problem: str) -> None:
        super().__init__(f"the header {DELIVER_AT_HEADER} {problem}")
        self.indexes = indexes


class RecordSizeError(ProtocolError):
    """A compressed record is too large for its topic; nothing of its batch was appended."""

    code = ErrorCode.MESSAGE_TOO_LARGE

    def __init__(self, size_bytes: int, bytes_max: int) -> None:
        super().__init__(
            f"a record has {size_bytes} bytes when decompressed; the topic allows {bytes_max}"
        )


def check_limits(
    settings: TopicSettings, batch: bytes, header: BatchHeader, now_ms: int, doubt_ms: int
) -> None:
    """Check the records of a verified batch; it is decoded only if the header does not suffice.

    The true time may be up to ``doubt_ms`` before ``now_ms``; a timestamp may suit any such time.

    Raises:
        TimestampError, RecordSizeError, DelayError: A record exceeds a limit.
        BatchError: The columns are corrupt or too large.
    """
    if settings.decompressed_bytes_max != -1 and header.codec != Codec.NONE:
        columns = decode_columns(batch, verify=False)
        size_bytes = max(_size_of(columns, index) for index in range(header.record_count))
        if size_bytes > settings.decompressed_bytes_max:
            raise RecordSizeError(size_bytes, settings.decompressed_bytes_max)
    before_ms, after_ms = settings.timestamp_before_ms_max, settings.timestamp_after_ms_max
    low = -math.inf if before_ms == -1 else now_ms - doubt_ms - before_ms
    high = math.inf if after_ms == -1 else now_ms + after_ms
    may_exceed = before_ms != -1 or header.max_timestamp_ms > high
    if may_exceed and settings.message_timestamp_type == "create_time":
        times = decode_columns(batch, verify=False).timestamps_ms
        wrong = [at for at, ms in enumerate(times) if ms != _NO_TIMESTAMP and not low <= ms <= high]
        if wrong:
            raise TimestampError(wrong, times[wrong[0]], low, high)
    if settings.delay_ms_max and may_have_delays(header, batch):
        _check_delays(settings, decode_columns(batch, verify=False), now_ms)


def _check_delays(settings: TopicSettings, columns: Columns, now_ms: int) -> None:
    times, newest_ms = (
        delivery_times_ms(columns.flat_headers or ()),
        columns.header.max_timestamp_ms,
    )
    is_older = settings.message_timestamp_type == "create_time" and 0 <= newest_ms < now_ms
    kept_ms = max(0, settings.age_ms_max - 1 - (now_ms - newest_ms if is_older else 0))
    last_ms = now_ms + min(settings.delay_ms_max + _CLOCK_SKEW_MS, kept_ms)
    if wrong := [at for at, ms in enumerate(times) if not MALFORMED < ms <= last_ms]:
        if times[wrong[0]] == MALFORMED:
            raise DelayError(wrong, "must be milliseconds since 1970, in at most 15 ASCII digits")
        delay_ms, limit = times[wrong[0]] - now_ms, f"retention keeps the record for {kept_ms} ms"
        if delay_ms > settings.delay_ms_max:
            limit = f"delay_ms_max is {settings.delay_ms_max}"
        raise DelayError(
            wrong, f"is {delay_ms} ms ahead of the broker's clock; the topic's {limit}"
        )


def _size_of(columns: Columns, index: int) -> int:
    key = columns.keys[index] if columns.keys else None
    headers = columns.flat_headers[index] if columns.flat_headers else None
    return sum(len(part) for part in (key, columns.values[index], *(headers or ())) if part)
