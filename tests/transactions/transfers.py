"""Transactions that move amounts between two topics, and the checker of their history.

A transfer has two to four *legs* whose amounts add up to 0. Each leg is a record with a unique
value. The anomalies are those that Jepsen's tests of Kafka look for:

- an aborted or intermediate read: a leg is read before its program has asked to commit. Without
  these no cycle of reads can form;
- a leg that is read twice, or a reader that steps back;
- a lost write, and a transfer of which only some legs count;
- two readers that differ at an offset.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.support.history import CheckFailedError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from random import Random

    from streambus_client import AsyncProducer, AsyncTransaction, Record

ACCOUNTS = ("checking", "savings")
_LEG_BYTES = 120
"""Two legs fill a batch, so some reach the log while their transaction is open."""


class DeliberateAbortError(Exception):
    """A program aborts a transaction of its own accord."""


@dataclass(slots=True)
class Transfer:
    """One transaction: its records' values, and whether its program has asked to commit."""

    transaction: AsyncTransaction
    legs: list[bytes]
    commit_asked: bool = False


class Ledger:
    """All transfers of a run, and the legs that one reader received during the run."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._transfers: list[Transfer] = []
        self._read: dict[bytes, tuple[str, int, int]] = {}
        self._last_offsets: dict[tuple[str, int], int] = {}

    async def transfer(self, producer: AsyncProducer, random: Random) -> None:
        """Make one transfer; abort one in five.

        Raises:
            ClientError: It failed, or its outcome is not known.
        """
        amounts = [random.randint(1, 1000) for _ in range(random.randint(1, 3))]
        legs = [
            (b"%d %d %d" % (len(self._transfers), number, amount)).ljust(_LEG_BYTES)
            for number, amount in enumerate([*amounts, -sum(amounts)])
        ]
        transfer = Transfer(producer.transaction(), legs)
        self._transfers.append(transfer)
        partition = random.randrange(self._partitions)
        with contextlib.suppress(DeliberateAbortError):
            async with transfer.transaction as transaction:
                for number, leg in enumerate(legs):
                    await transaction.send(ACCOUNTS[number % 2], leg, partition=partition)
                await asyncio.sleep(random.random() * 0.1)
                if random.random() < 0.2:
                    raise DeliberateAbortError
                transfer.commit_asked = True

    def read(self, record: Record) -> None:
        """Take a record of the reader that follows the run.

        Raises:
            CheckFailedError: The reader must not have got it.
        """
        leg, where = record.value or b"", (record.topic, record.partition)
        if not self._transfers[int(leg.split()[0])].commit_asked:
            raise CheckFailedError(f"a reader got {leg.strip()!r}, which was never to be committed")
        if leg in self._read or record.offset <= self._last_offsets.get(where, -1):
            raise CheckFailedError(f"a reader got {leg.strip()!r} twice, or stepped back")
        self._read[leg], self._last_offsets[where] = (*where, record.offset), record.offset

    def problem(self, records: Iterable[Record]) -> str | None:
        """Check the history against all committed records, as read by a second reader."""
        found = {each.value: (each.topic, each.partition, each.offset) for each in records}
        if found != self._read:
            return f"two readers differ: {len(found)} and {len(self._read)} legs"
        for number, transfer in enumerate(self._transfers):
            committed, whole = transfer.transaction.committed, len(transfer.legs)
            count = sum(leg in found for leg in transfer.legs)
            if count not in {True: (whole,), False: (0,), None: (0, whole)}[committed]:
                return f"transfer {number} has {count} of {whole} legs; committed: {committed}"
        return None
