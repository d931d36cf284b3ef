"""``consume --explain``: prints a consumer's start offsets and obstacles to standard error."""

from __future__ import annotations

import copy
import logging
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_client import TopicPartition
from streambus_client._cli._runner import print_message
from streambus_client._consumer.offsets import list_offsets
from streambus_client._consumer.partition_health import partition_health
from streambus_client.errors import ClientError
from streambus_protocol import EARLIEST, LATEST

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_client import Consumer, ConsumerHealth

_DEPEND_ON_ENDS = ("starting", "empty", "at end", "started at end")
"""The obstacles that a consumer may report only because it does not know a log's ends yet."""


class _InfoHandler(logging.Handler):
    """Prints the messages below WARNING; every command prints the others."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print one message."""
        if record.levelno < logging.WARNING:
            print_message(record.getMessage())


@contextmanager
def explaining(consumer: Consumer) -> Iterator[Callable[[], None]]:
    """Print the client's log during a block, and its health at the end.

    Yields:
        A function that prints the lines of health that have changed since its last call.
    """
    printed: set[str] = set()

    def print_changes(health: ConsumerHealth) -> None:
        lines = health.explain().splitlines()
        for line in lines:
            if line not in printed:
                print_message(line)
        printed.clear()
        printed.update(lines)

    log = logging.getLogger("streambus_client")
    handler = _InfoHandler()
    level = log.level
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        yield lambda: print_changes(consumer.health())
    except BaseException as error:
        health = consumer.health()
        if health.positions or not isinstance(error, ClientError):  # else the error says it all
            print_changes(health)
        raise
    else:
        print_changes(_final_health(consumer))
    finally:
        log.setLevel(level)
        log.removeHandler(handler)


def _final_health(consumer: Consumer) -> ConsumerHealth:
    """Return the consumer's health, with the ends of its idle partitions looked up now.

    A read with ``--exit`` can end before its first fetch, or before it notices an open transaction.
    Reading on would reveal both, but could take records that a group then commits.
    """
    health = consumer.health()
    fetcher = consumer._core.fetcher
    readers = fetcher.readers.copy()
    idle = {
        where: each.position
        for each in health.positions
        if (where := TopicPartition(each.topic, each.partition)) in readers
        and each.obstacle in _DEPEND_ON_ENDS
        and each.position is not None
    }

    def find(query: int, *, uncommitted: bool = False) -> dict[TopicPartition, int]:
        queries = dict.fromkeys(idle, query)
        deadline = consumer._deadline()
        return consumer._run(
            list_offsets(consumer._session, queries, deadline, uncommitted=uncommitted)
        )

    try:
        starts = find(EARLIEST)
        ends = find(LATEST, uncommitted=True)  # first, so that a new record is no transaction
        stable = find(LATEST)
    except ClientError:
        return health  # the read itself has succeeded
    positions = {(each.topic, each.partition): each for each in health.positions}
    for where, position in idle.items():
        reader = copy.copy(readers[where])
        reader.log_start = starts[where]
        reader.log_end = ends[where]
        reader.high_watermark = stable[where]
        reader.blocked_at = stable[where] if stable[where] < ends[where] else -1
        positions[where] = partition_health(reader, position, None, in_group=fetcher.in_group)
    return replace(health, positions=tuple(positions.values()))
