"""Transactions over five partitions, three of them compacted.

Transaction n appends n to both partitions of a journal, and sets or deletes one key in each
partition of a compacted topic. So the journal tells which value every key must have in the end.
"""

from __future__ import annotations

import itertools
import random
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client import Consumer, Producer, Security
from streambus_client.errors import ClientError
from tests.chaos.logs import last_per_key

if TYPE_CHECKING:
    import threading

    from streambus_client import Admin
    from tests.chaos.logs import Logs

JOURNAL, STATE = "journal", "state"
_JOURNAL_PARTITIONS, _STATE_PARTITIONS = 2, 3
_ABORT_EVERY = 7
_PAUSE_S = 0.5


class _AbortError(Exception):
    """Aborts a transaction on purpose."""


def change_of(number: int) -> tuple[bytes, bytes | None]:
    """The key and value that a transaction writes. Some keys are rare, so old records matter."""
    rng = random.Random(number)
    key = b"%d" % rng.randrange(rng.choice((5, 500)))
    return key, None if rng.random() < 0.1 else b"%0200d" % number


class Ledger:
    """The writer, and a reader of the journal.

    Attributes:
        committed: The transactions whose commit was acknowledged.
        seen: The transactions that the reader got during the run.
    """

    def __init__(self) -> None:
        self.committed: list[int] = []
        self.seen: set[int] = set()

    @staticmethod
    def create_topics(admin: Admin) -> None:
        """Create the journal and the compacted topic."""
        compacted = {"cleanup_policy": "compact", "max_compaction_lag_ms": 5_000}
        admin.create_topic(JOURNAL, partitions=_JOURNAL_PARTITIONS, if_not_exists=True)
        admin.create_topic(
            STATE, partitions=_STATE_PARTITIONS, config=compacted, if_not_exists=True
        )

    def write(self, address: str, stop: threading.Event) -> None:
        """Run transactions until told to stop. After an error, the outcome is unknown."""
        numbers = itertools.count(1)
        while not stop.is_set():
            with (
                suppress(ClientError),
                Producer(
                    address,
                    request_timeout_ms=5_000,
                    delivery_timeout_ms=20_000,
                    security=Security.chosen(),
                ) as producer,
            ):
                while not stop.wait(_PAUSE_S):
                    with suppress(_AbortError):
                        self._transact(producer, next(numbers))

    def _transact(self, producer: Producer, number: int) -> None:
        key, value = change_of(number)
        with producer.transaction() as transaction:
            for partition in range(_JOURNAL_PARTITIONS):
                transaction.send(JOURNAL, b"%d" % number, partition=partition)
            for partition in range(_STATE_PARTITIONS):
                transaction.send(STATE, value, key=key, partition=partition)
            if number % _ABORT_EVERY == 0:
                producer.flush()
                raise _AbortError
        self.committed.append(number)

    def read(self, address: str, stop: threading.Event) -> None:
        """Follow the journal until told to stop."""
        with Consumer(address, JOURNAL, start="earliest", security=Security.chosen()) as consumer:
            while not stop.wait(_PAUSE_S):
                with suppress(ClientError):
                    self.seen.update([int(each.value) for each in consumer.poll(timeout=1)])

    def problems(self, journal: Logs, state: Logs) -> list[str]:
        """Check atomicity, and the last value of each key, in the final logs."""
        first, second = ([int(each.value) for each in log] for log in journal.values())
        wrong = {
            "are in one partition only": set(first) ^ set(second),
            "were committed or read, and are lost": {*self.committed, *self.seen} - set(first),
            "were aborted, and are visible": {n for n in first if n % _ABORT_EVERY == 0},
            "are repeated or out of order": {
                b for log in (first, second) for a, b in itertools.pairwise(log) if b <= a
            },
        }
        found = [f"transactions {sorted(ns)[:10]} {what}" for what, ns in wrong.items() if ns]
        expected = {pair for pair in dict(map(change_of, first)).items() if pair[1] is not None}
        for partition, log in state.items():
            if differing := expected ^ {(each.key, each.value) for each in last_per_key(log)}:
                keys = sorted({key for key, _ in differing})
                found.append(f"{STATE}[{partition}] has a wrong last value of keys {keys[:10]}")
        return found
