"""Dead letters: write a failed record to another topic and commit its offset, atomically.

Both happen in one transaction at the group's coordinator. If a worker is killed before the commit,
the record is redelivered. After the commit, it is in the dead letter topic exactly once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._group.core import Span
from streambus_client._group.transaction_input import TransactionInput
from streambus_client._options import ProducerOptions
from streambus_client.errors import PartitionLostError, TransactionUncertainError

if TYPE_CHECKING:
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task


REASSIGNMENT_ERRORS = (PartitionLostError, TransactionUncertainError)
"""Errors after which the coordinator decides who owns the partition and what is redelivered."""


class DeadLetterInput(TransactionInput):
    """The failed record whose offset is committed in the transaction that writes its dead letter.

    Args:
        group: the consumer's group state.
        task: the record.
    """

    redelivers = False

    def __init__(self, group: GroupCore, task: Task) -> None:
        offset = task.record.offset
        self._init_state(group, [Span(task.claim, offset, offset + 1)])

    def begin(self) -> None:
        """Do nothing: the other workers continue during this transaction."""

    def on_aborted(self, now: float) -> None:
        """Handle an aborted transaction; the record stays in progress with its worker."""
        self._end(now)

    def _end(self, now: float) -> None:
        del now  # the worker reports completion itself
        self._unblock_commits()


def dead_letter_options() -> ProducerOptions:
    """The producer options for dead letters."""
    return ProducerOptions.make(
        acks="all",
        compression="zstd",
        partitioner="xxhash",
        linger_ms=0,
        batch_bytes_max=512 * 1024,
        buffer_bytes_max=64 * 1024 * 1024,
        delivery_timeout_ms=120_000,
        retries_max=None,
        idempotent=None,
    )
