"""Send every line once, although the broker dies in the middle.

The producer is idempotent, as it is by default. It retries each batch until it is acknowledged, and
the brokers use sequence numbers to prevent duplicates and reordering. This module therefore needs
no retry logic of its own. The demo's consumer process verifies the result.
"""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING

from streambus_client import Producer
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_client import SendManyFuture


class _PendingSend(NamedTuple):
    """Lines that were handed to the producer together."""

    lines: int
    future: SendManyFuture


class LineProducer:
    """Sends every line exactly once, across a kill of the broker.

    Args:
        address: The bootstrap addresses.
        topic: The destination topic.

    Attributes:
        records: The number of lines passed to the producer.
        bytes_sent: The total size of those lines.
        latencies_s: How long each single acknowledged send took.
    """

    def __init__(self, address: str, topic: str) -> None:
        self.records = self.bytes_sent = 0
        self.latencies_s: list[float] = []
        self._topic = topic
        self._in_flight: deque[_PendingSend] = deque()
        self._producer = Producer(address, acks="all", linger_ms=2)

    def send_one(self, partition: int, key: bytes, line: bytes) -> None:
        """Send a line and wait until it is durable.

        Raises:
            ClientError: The line was not acknowledged.
        """
        began_s = time.perf_counter()
        self._producer.send(self._topic, line, key=key, partition=partition)
        self.latencies_s.append(time.perf_counter() - began_s)
        self._count([line])

    def send_many(self, partition: int, key: bytes, lines: list[bytes]) -> None:
        """Queue lines for sending; block only while the producer's buffer is full.

        Raises:
            ClientError: Previously queued lines were refused.
        """
        future = self._producer.submit_many(
            self._topic, lines, [key] * len(lines), partition=partition
        )
        self._in_flight.append(_PendingSend(len(lines), future))
        self._count(lines)
        while self._in_flight and self._in_flight[0].future.done():
            self._in_flight.popleft().future.result()

    def in_flight_count(self) -> int:
        """How many lines are in flight."""
        return sum(sent.lines for sent in self._in_flight if not sent.future.done())

    def finish(self) -> None:
        """Wait until everything is acknowledged.

        Raises:
            ClientError: A record was refused.
        """
        self._producer.flush()
        while self._in_flight:
            self._in_flight.popleft().future.result()

    def close(self) -> None:
        """Close the connections; unacknowledged records are abandoned."""
        self._producer.close(timeout=0)

    def _count(self, lines: list[bytes]) -> None:
        self.records += len(lines)
        self.bytes_sent += sum(map(len, lines))
