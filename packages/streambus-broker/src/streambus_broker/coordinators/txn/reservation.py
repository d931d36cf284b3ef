"""Open a busy producer's next transaction together with the commit of its last one. Pure.

A partition accepts transactional records only after the coordinator has committed the partition's
addition. That costs a replicated append for each transaction. A producer in a loop writes to the
same partitions again, and its next id is known. So the batch that commits one transaction also
opens the next one, as *reserved*, and its partitions are added without a write.

Rules:
    1. A reserved transaction is open, but does not count as its producer's latest: the producer may
       still ask for the outcome of the preceding transaction.
    2. The log does not say whether a reserved transaction is in use. So only the coordinator that
       made the reservation may cancel it. After a failover, the new coordinator treats a reserved
       transaction like any other open transaction.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import Entry, State, TransactionValue
from streambus_broker.coordinators.txn.state import OPEN_MAX, key_of
from streambus_protocol import COORDINATION_PARTITIONS, transaction_producer

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.entries import Participant
    from streambus_broker.coordinators.txn.state import Transactions

BUSY_S = 0.5
"""A producer that commits twice within this time has its next transaction opened in advance.

An unused reservation also expires after this time.
"""
PARTITIONS_MAX = 16
"""The maximum number of partitions in a transaction that is opened in advance.

Larger transactions would gain little, and seldom write to the same partitions again.
"""


def next_transaction(transaction_id: int) -> int | None:
    """The id of the same producer's next transaction at the same coordinator, if any."""
    next_id = transaction_id + COORDINATION_PARTITIONS
    is_own = transaction_producer(next_id) == transaction_producer(transaction_id)
    return next_id if is_own else None


class Reservations:
    """Tracks, in memory, the transactions that one coordinator has opened in advance.

    Attributes:
        unused: The reservation time of each transaction that no partition has joined yet.
    """

    def __init__(self) -> None:
        self.unused: dict[int, float] = {}
        self._used: dict[int, set[int]] = {}  # the partitions that have joined, by transaction
        self._committed_s: dict[int, float] = {}  # each busy producer's last commit

    def reserve(
        self, transactions: Transactions, transaction_id: int, now_s: float, now_ms: int
    ) -> list[Entry]:
        """Return the entries that open the producer's next transaction in advance, if any.

        The caller stores them together with the commit of ``transaction_id``.
        """
        producer, next_id = transaction_producer(transaction_id), next_transaction(transaction_id)
        is_busy = now_s - self._committed_s.get(producer, -math.inf) <= BUSY_S
        self._committed_s[producer] = now_s
        value, used = transactions.by_id.get(transaction_id), self._used.pop(transaction_id, None)
        if not is_busy or value is None or value.reused or transaction_id in self.unused:
            return []
        if (
            next_id is None
            or next_id in transactions.by_id
            or len(transactions.incomplete) >= OPEN_MAX // 2
        ):
            return []
        partitions = tuple(
            each for each in value.partitions if used is None or each.partition_id in used
        )
        if not 0 < len(partitions) <= PARTITIONS_MAX:
            return []
        self.unused[next_id] = now_s
        opened = TransactionValue(State.OPEN, 0, now_ms, -1, value.client, partitions, False, True)
        return [Entry(key_of(next_id), opened)]

    def partitions_added(self, transaction_id: int, partitions: Iterable[Participant]) -> None:
        """Record that partitions have joined a transaction, which puts its reservation in use."""
        if self.unused.pop(transaction_id, None) is not None:
            self._used[transaction_id] = set()
        if transaction_id in self._used:
            self._used[transaction_id].update(each.partition_id for each in partitions)

    def expire_unused(self, transactions: Transactions, now_s: float) -> list[Entry]:
        """Return the entries that delete reserved transactions that were not used in time."""

        def is_open(transaction_id: int) -> bool:
            value = transactions.by_id.get(transaction_id)
            return value is not None and value.state is State.OPEN

        since_s = now_s - BUSY_S
        self._committed_s = {key: at for key, at in self._committed_s.items() if at >= since_s}
        self._used = {key: used for key, used in self._used.items() if is_open(key)}
        self.unused = {key: at for key, at in self.unused.items() if is_open(key)}
        return [Entry(key_of(key), None) for key, at in self.unused.items() if at < since_s]
