"""The queue of a producer's transactions, of which one is open at a time. Pure."""

from __future__ import annotations

from streambus_client.errors import TransactionStateError


class Turns:
    """Admits transactions in the order of their arrival. The I/O layers hold a lock, and wait.

    Attributes:
        timeout_s: how long a transaction may wait for its turn.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._threads: dict[object, int | None] = {}  # by ticket; the first has the turn

    def join(self, ticket: object, *, nested: bool, thread: int | None = None) -> None:
        """Queue a transaction; ``leave`` must follow.

        Args:
            ticket: identifies the transaction.
            nested: whether the caller runs inside the open transaction's block.
            thread: the caller's thread, if waiting blocks it.

        Raises:
            TransactionStateError: the caller could wait for itself.
        """
        if self._threads and (nested or (thread is not None and thread in self._threads.values())):
            raise TransactionStateError(
                "this producer has an open transaction, and transactions cannot be nested: end it"
                " first, or open another producer"
            )
        self._threads[ticket] = thread

    def first(self) -> object:
        """The ticket of the transaction that has the turn; None if the queue is empty."""
        return next(iter(self._threads), None)

    def tickets(self) -> list[object]:
        """The tickets of all queued transactions."""
        return list(self._threads)

    def leave(self, ticket: object) -> None:
        """Remove a transaction that has ended or stopped waiting. Idempotent."""
        self._threads.pop(ticket, None)

    def timeout_error(self) -> TransactionStateError:
        """The error for a transaction that did not get its turn in time."""
        return TransactionStateError(
            f"this producer still has an open transaction after {self.timeout_s:g} s"
            " (delivery_timeout_ms): keep transactions short, or open more producers"
        )
