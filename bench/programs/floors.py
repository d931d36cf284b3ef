"""Floors: the least that a client in Python does for a record, without a network or a broker.

A target beyond a floor is out of reach. The distance to the floor is what could still be gained.
"""

from __future__ import annotations

import time
from itertools import count, repeat

import msgpack

from bench.programs.contenders import VALUE
from streambus_client import Record

BARE = "bare loop"
_BATCH_RECORDS = 10_000


class _Future:
    __slots__ = ("batch", "index")

    batch: list[bytes]
    index: int


class _Producer:
    """Takes a record's time, keeps the record, and gives a future; checks nothing."""

    def __init__(self) -> None:
        self._values: list[bytes] = []
        self._times: list[float] = []

    def submit(self, _topic: str, value: bytes) -> _Future:
        future, values = _Future(), self._values
        future.batch, future.index = values, len(values)
        values.append(value)
        self._times.append(time.monotonic())
        if len(values) == _BATCH_RECORDS:
            msgpack.packb(values)
            self._values, self._times = [], []
        return future


def submit(records: int) -> float:
    """Collect and encode records, a call for each: records a second."""
    call = _Producer().submit
    began = time.perf_counter()
    for _ in range(records):
        call("topic", VALUE)
    return records / (time.perf_counter() - began)


def iterate(records: int) -> float:
    """Decode values, and make a `Record` of each, all within C: records a second."""
    packed, batches = msgpack.packb([VALUE] * _BATCH_RECORDS), -(-records // _BATCH_RECORDS)
    began = time.perf_counter()
    for _ in range(batches):
        place = repeat("topic"), repeat(0), count(_BATCH_RECORDS), repeat(0)
        fields = zip(*place, repeat(None), msgpack.unpackb(packed), repeat(()), strict=False)
        for _record in map(tuple.__new__, repeat(Record), fields):
            pass
    return batches * _BATCH_RECORDS / (time.perf_counter() - began)
