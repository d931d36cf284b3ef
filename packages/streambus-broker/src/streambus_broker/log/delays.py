"""The delivery times that producers set for queues, in a record header. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import DELIVER_AT_HEADER, uncompressed_records
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_protocol import BatchHeader

MALFORMED = -1
_DIGITS_MAX = 15
_NAME = DELIVER_AT_HEADER.encode()


def may_have_delays(header: BatchHeader, batch: bytes) -> bool:
    """Whether a batch has to be decoded to find its delivery times."""
    return bool(header.codec) or _NAME in batch


def names_delay_header(header: BatchHeader, batch: bytes) -> bool:
    """Like `may_have_delays`, but decompress first, which pays where most batches have none."""
    try:
        return _NAME in (bytes(uncompressed_records(header, batch)) if header.codec else batch)
    except BatchError:
        return False


def delivery_times_ms(flat_headers: Iterable[list[str | bytes | None] | None]) -> list[int]:
    """Each record's delivery time, 0 or `MALFORMED`; empty if no record has one."""
    times = list(map(_delivery_time_ms, flat_headers))
    return times if any(times) else []


def _delivery_time_ms(flat: list[str | bytes | None] | None) -> int:
    """Parse the last header of the name, as Kafka's ``lastHeader`` does."""
    if flat:
        for index in range(len(flat) - 2, -1, -2):
            if flat[index] == DELIVER_AT_HEADER:
                text = flat[index + 1] or b""
                return int(text) if text.isdigit() and len(text) <= _DIGITS_MAX else MALFORMED
    return 0
