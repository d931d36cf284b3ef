"""Tells a Kafka producer why its batch is out of sequence: the batch before it was refused. Pure.

A producer has up to five batches in flight. If a partition refuses the first temporarily, the
others are out of sequence. On that error, librdkafka starts a new epoch for all partitions, and so
writes batches again whose responses it has missed (librdkafka#4953). The first batch's error only
makes it retry. A real gap is reported once the partition has refused nothing for a few seconds.
"""

from __future__ import annotations

import math

from streambus_protocol import ErrorCode

_IN_FLIGHT_S = 5.0
_TEMPORARY = frozenset(
    (
        ErrorCode.NOT_LEADER,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.STORAGE_FULL,
        ErrorCode.TOO_BUSY,
    )
)


class RecentRefusal:
    """A partition's last temporary refusal of a Kafka producer's batch."""

    __slots__ = ("_error", "_until_s")

    def __init__(self) -> None:
        self._error = ErrorCode.NOT_LEADER, ""
        self._until_s = -math.inf

    def report(self, code: ErrorCode, detail: str, now_s: float) -> tuple[ErrorCode, str]:
        """Record the refusal of a batch, and return the error to respond with."""
        if code in _TEMPORARY:
            self._error, self._until_s = (code, detail), now_s + _IN_FLIGHT_S
        elif code == ErrorCode.OUT_OF_ORDER_SEQUENCE and now_s < self._until_s:
            return self._error
        return code, detail
