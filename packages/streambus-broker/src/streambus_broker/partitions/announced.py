"""Tracks the transactions to which a leader has added its partition. Pure.

A partition accepts a transaction's first batch only after the coordinator has added the partition
to the transaction, at the leader's request. The transaction is then *announced*. Otherwise the
transaction would stay open in this partition, and block read-committed consumers permanently
(KIP-890). The coordinator may end the transaction while the leader still waits for the response, or
before the batch is appended. Then the marker arrives first, and the batch has to be refused.

The state is reset with every leader epoch. Once a batch is appended, the log itself says that its
transaction is open.
"""

from __future__ import annotations


class AddedTransactions:
    """The transactions to which a leader has asked their coordinators to add its partition.

    Attributes:
        marker_ends: For each transaction with an unconfirmed marker, the offset that the high
            watermark must reach. A retry that waited for the current log end might never catch up.
    """

    __slots__ = ("_added", "_count", "_in_flight", "marker_ends")

    def __init__(self) -> None:
        self.marker_ends: dict[int, int] = {}
        self._count = 0
        self._in_flight: dict[int, set[int]] = {}
        self._added: dict[int, int] = {}  # transaction → its producer's epoch

    @property
    def is_requesting(self) -> bool:
        """Whether a request to a coordinator is in flight."""
        return bool(self._in_flight)

    def begin_request(self, transaction_id: int) -> int:
        """Record a request to the coordinator; return the request's number."""
        self._count += 1
        self._in_flight.setdefault(transaction_id, set()).add(self._count)
        return self._count

    def record_response(
        self, transaction_id: int, number: int, epoch: int = 0, *, accepted: bool
    ) -> bool:
        """Record the coordinator's response, or a timeout.

        Returns:
            Whether the partition may accept records of the transaction now.
        """
        waiting = self._in_flight.get(transaction_id, set())
        in_time = number in waiting  # false if a marker arrived after the request was sent
        waiting.discard(number)
        if not waiting:
            self._in_flight.pop(transaction_id, None)
        if accepted and in_time:
            self._added[transaction_id] = epoch
        return accepted and in_time

    def is_added(self, transaction_id: int, epoch: int = 0) -> bool:
        """Whether the first batch of a transaction may be appended now."""
        return self._added.get(transaction_id) == epoch

    def record_marker(self, transaction_id: int) -> None:
        """Record a commit or abort marker.

        The marker invalidates earlier requests to add this partition to the transaction.
        """
        self._added.pop(transaction_id, None)
        self._in_flight.pop(transaction_id, None)
