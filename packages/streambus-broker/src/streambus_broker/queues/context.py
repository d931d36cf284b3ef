"""The parts of a broker that all its queue partitions share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.interfaces import AddToTransaction
    from streambus_broker.partitions.node import Node
    from streambus_broker.queues.batches import BatchCache
    from streambus_broker.queues.state_store import StateStore

_LAG_MS_MAX = 5_000


@dataclass(slots=True, eq=False, repr=False)
class QueueContext:
    """The dependencies of a queue partition.

    Attributes:
        node: This broker.
        jobs: Runs background tasks.
        store: The state at the coordinators.
        cache: Recently read batches.
        take_producer_id: Allocates a producer id and epoch.
        count_waiting: Returns the number of waiting records of all queues on this broker.
        add_to_transaction: Adds a dead-letter partition to a transaction.
    """

    node: Node
    jobs: Jobs
    store: StateStore
    cache: BatchCache
    take_producer_id: Callable[[], Awaitable[tuple[int, int]]]
    count_waiting: Callable[[], int]
    add_to_transaction: AddToTransaction

    def now_ms(self) -> int:
        """The time that most brokers agree on, so that one wrong clock delivers nothing early.

        It is negative until the controller has reported it. Rounding may have added a millisecond.
        """
        if self.node.unmocked_ms() is not None:  # producers compute delays from the mocked time
            return self.node.clock_ms()
        return (self.node.common_time.now_ms(self.node.steady_s()) or 0) - 1

    def failure_time_ms(self) -> int:
        """The time at which a backoff starts.

        `now_ms` lags by the delay of the last keepalive, and would shorten the backoff when it
        catches up. So the local clock counts, unless it is too far ahead to be right.
        """
        agreed_ms, local_ms = self.now_ms(), self.node.clock_ms()
        return local_ms if 0 < local_ms - agreed_ms <= _LAG_MS_MAX else agreed_ms
