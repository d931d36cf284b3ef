"""Dead letters: a record that was given up is stored elsewhere and counted as read, in one step.

Both are one transaction of the group's coordinator. A worker that is killed before its end has done
neither, and the record comes again. After it, the record is in the other topic once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._group.core import Span
from streambus_client._group.transaction_input import Consumption
from streambus_client._options import ProducerOptions
from streambus_client.errors import PartitionLostError, TransactionUncertainError

if TYPE_CHECKING:
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task


ELSEWHERE = (PartitionLostError, TransactionUncertainError)
"""The group decides who continues with the partition, and whether this record comes again."""


class DeadLetterInput(Consumption):
    """The input of a dead letter's transaction: one record of a worker.

    Args:
        group: the consumer's group state.
        task: the record.
    """

    repeats = False

    def __init__(self, group: GroupCore, task: Task) -> None:
        offset = task.record.offset
        self._hold(group, [Span(task.claim, offset, offset + 1)])

    def begin(self) -> None:
        """Leave the consumer as it is: the other workers go on beside this transaction."""

    def go_back(self, now: float) -> None:
        """The transaction is aborted: the worker still has the record."""
        self._end(now)

    def _end(self, now: float) -> None:
        del now  # the worker says itself when it is done with the record
        self._release()


def dead_letter_options() -> ProducerOptions:
    """How dead letters are sent."""
    return ProducerOptions.make(
        acks="all",
        compression="none",
        partitioner="xxhash",
        linger_ms=0,
        batch_bytes_max=512 * 1024,
        buffer_bytes_max=64 * 1024 * 1024,
        delivery_timeout_ms=120_000,
        retries_max=None,
        idempotent=None,
    )
