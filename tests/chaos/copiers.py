"""Transactional workers that consume, produce and commit under the injected faults.

They write the offset range of each batch that they read, and deliberately abort some transactions.
At the end, each partition's committed ranges must cover its whole log, in order and exactly once.
No transaction may remain open.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client import Admin, Consumer, Security
from streambus_client.errors import ClientError
from tests.chaos.load import TOPIC
from tests.chaos.worker_group import CHECK_INTERVAL_S, WorkerGroup

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.chaos.load import Sender

COPIES = "copies"
_PROGRAM = """
import itertools, random, sys
from streambus_client import Consumer, Producer, Security
from streambus_client.errors import ClientError

class DeliberateAbortError(Exception):
    pass

def copy(consumer, producer):
    with producer.transaction(consumer) as transaction:
        records = consumer.poll(5000, timeout=1)
        for partition, run in itertools.groupby(records, key=lambda each: each.partition):
            offsets = [each.offset for each in run]
            value = b"%d %d" % (offsets[0], offsets[-1] + 1)
            transaction.send(copies, value, partition=partition)
        if random.random() < 0.05:
            raise DeliberateAbortError

address, topic, group, copies = sys.argv[1:]
user, timeouts = Security.chosen(), {"request_timeout_ms": 5000, "delivery_timeout_ms": 20000}
while True:
    try:
        with (
            Consumer(address, topic, group=group, start="earliest", security=user) as consumer,
            Producer(address, security=user, **timeouts) as producer,
        ):
            while True:
                try:
                    copy(consumer, producer)
                except DeliberateAbortError:
                    pass
    except ClientError as error:
        print(error, file=sys.stderr, flush=True)
"""


class Copiers(WorkerGroup):
    """The workers. Their arguments are those of `WorkerGroup`.

    Attributes:
        transactions: How many of them counted; known after `problems`.
    """

    name = "copier"
    group = "copiers"
    program = _PROGRAM
    transactions = 0

    def _destination(self, number: int) -> str:
        del number
        return COPIES

    def _verify(self, senders: Sequence[Sender]) -> list[str]:
        ranges: dict[int, list[tuple[int, int]]] = {sender.number: [] for sender in senders}
        with Consumer(self._address, TOPIC, security=Security.chosen()) as consumer:
            ends = {where.partition: end for where, end in consumer.latest().items()}
        with Consumer(
            self._address, COPIES, start="earliest", security=Security.chosen()
        ) as consumer:
            stops = consumer.latest()
            while any(at < stops[where] for where, at in consumer.positions().items()):
                for record in consumer.poll(10_000, timeout=1):
                    start, stop = map(int, (record.value or b"").split())
                    ranges[record.partition].append((start, stop))
        self.transactions = sum(map(len, ranges.values()))
        return [
            f"copies of partition {number}: {problem}"
            for number, found in ranges.items()
            if (problem := find_gap_or_overlap(found, ends[number])) is not None
        ]

    def _unfinished(self) -> str | None:
        problem = super()._unfinished()
        if problem is None:
            problem = "a coordinator of transactions does not answer"
            with suppress(ClientError), Admin(self._address, security=Security.chosen()) as admin:
                found = admin.list_transactions()
                return f"transactions have no end: {found}" if found else None
        return problem

    def problems(self, senders: Sequence[Sender], limit_s: float) -> list[str]:
        """As in `WorkerGroup`; the workers end first, and their open transactions time out."""
        ends_s = time.monotonic() + limit_s
        while WorkerGroup._unfinished(self) is not None and time.monotonic() < ends_s:
            time.sleep(CHECK_INTERVAL_S)
        self.close()
        return super().problems(senders, limit_s)


def find_gap_or_overlap(ranges: Sequence[tuple[int, int]], end: int) -> str | None:
    """Say where ranges are not everything from 0 to ``end``, once and in order; None: they are."""
    position = 0
    for start, stop in ranges:
        if start != position:
            what = "are missing" if start > position else "come again"
            return f"offsets {min(start, position)} to {max(start, position) - 1} {what}"
        position = stop
    return None if position == end else f"they end at {position}, and the log at {end}"
