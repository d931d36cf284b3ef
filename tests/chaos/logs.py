"""Reads whole topics at the end of a run, and compares them."""

from __future__ import annotations

import itertools
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client import Consumer
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from streambus_client import Security

_STUCK_S = 180.0


class Entry(NamedTuple):
    """A committed record."""

    offset: int
    key: bytes | None
    value: bytes | None


Logs = dict[int, list[Entry]]
"""The records of a topic, by partition."""


def read(address: str, topic: str, security: Security | None) -> Logs:
    """Read a topic to its end.

    Raises:
        TimeoutError: No record arrived for minutes, and the end was not reached.
    """
    logs: Logs = {}
    ends, progress_s = {}, time.monotonic()
    with Consumer(address, topic, start="earliest", security=security) as consumer:
        while time.monotonic() - progress_s < _STUCK_S:
            with suppress(ClientError):
                ends = ends or consumer.latest()
                positions = consumer.positions()
                if all(positions[where] >= end for where, end in ends.items()):
                    return {each.partition: logs.get(each.partition, []) for each in sorted(ends)}
                for each in consumer.poll(10_000, timeout=1):
                    entry = Entry(each.offset, each.key, each.value)
                    logs.setdefault(each.partition, []).append(entry)
                    progress_s = time.monotonic()
    raise TimeoutError(f"{topic} at {address} cannot be read to its end {ends}")


def last_per_key(log: list[Entry]) -> list[Entry]:
    """The records that a complete compaction leaves; records without a key all stay."""
    last = {each.key: each for each in log if each.key is not None}
    return [each for each in log if last.get(each.key, each) is each and each.value is not None]


def differences(name: str, original: Logs, copy: Logs) -> list[str]:
    """Name the first difference in each partition; either side may be compacted further."""
    found = []
    for partition, log in original.items():
        pairs = itertools.zip_longest(last_per_key(log), last_per_key(copy.get(partition, [])))
        if pair := next((each for each in pairs if each[0] != each[1]), None):
            found.append(f"{name}[{partition}] has {pair[1]} instead of {pair[0]}")
    return found
