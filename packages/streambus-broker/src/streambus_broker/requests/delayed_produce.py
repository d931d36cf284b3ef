"""A produce request whose batches are appended, and whose response waits for the disks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.network.calls import DeferredResponse
    from streambus_broker.network.deadlines import Deadlines
    from streambus_broker.partitions.leader import LeaderReplication
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import CommitWaiter, Replica

Result = tuple[int, str | None, int, int, int]
"""The fields of a `ProducedPartition`."""
Appended = tuple[int, "Replica", "LeaderReplication", int]
"""A batch's index in its request, its replica, the leadership that appended it, and its end."""

_LEADER_CHANGED = "the leader changed after the append; the batch may or may not be committed"
_TIMED_OUT = "the batch was written, but timed out before reaching enough replicas"


def uncommitted(appended: list[Appended], results: list[Result]) -> list[Appended]:
    """Return the batches that can still be committed, and fail those that lost their leader."""
    waiting = []
    for each in appended:
        index, replica, leader_state, end = each
        if leader_state.high_watermark < end:
            if replica.leading is leader_state:
                waiting.append(each)
            else:
                results[index] = (ErrorCode.NOT_LEADER, _LEADER_CHANGED, -1, -1, -1)
    return waiting


def unflushed(appended: list[Appended], results: list[Result]) -> list[Appended]:
    """Return the batches that ``flush_messages`` delays, and fail those that lost their leader."""
    waiting = []
    for each in appended:
        index, replica, leader_state, end = each
        count = replica.stored.log.settings.flush_messages
        if replica.leading is not leader_state:
            results[index] = (ErrorCode.NOT_LEADER, _LEADER_CHANGED, -1, -1, -1)
        elif count > 0 and results[index][2] // count < end // count:
            waiting.append(each)
    return waiting


class DelayedProduce:
    """Responds once some appended batches are committed or synced; it does not retain the records.

    Args:
        node: This broker.
        deadlines: Expires the request after ``timeout_ms``.
        deferred: The response.
        timeout_ms: The request's timeout.
        results: The outcome of each batch if the wait succeeds.
        waiting: The batches to wait for; at least one.
    """

    __slots__ = ("_deadlines", "_deferred", "_node", "_results", "_waiter", "_waiting")

    def __init__(
        self,
        node: Node,
        deadlines: Deadlines,
        deferred: DeferredResponse,
        timeout_ms: int,
        results: list[Result],
        waiting: list[Appended],
    ) -> None:
        self._node = node
        self._deadlines = deadlines
        self._deferred = deferred
        self._results = results
        self._waiting = waiting
        self._waiter: CommitWaiter | None = None
        deadlines.add(self, timeout_ms / 1000)

    def wait_for_commits(self) -> None:
        """Delay the response until each batch is committed, or its leadership has ended.

        Only the last batch has a waiter. The others are usually committed before it.
        """
        for _, replica, leader_state, _ in self._waiting:
            if not leader_state.followers:  # else the append has scheduled the sync
                self._node.schedule_sync(replica)
        self._wait_for_last()

    def _wait_for_last(self) -> None:
        _, replica, _, end = self._waiting[-1]
        self._waiter = replica.when_committed(end, self._complete_last)

    def _complete_last(self, problem: str | None) -> None:
        self._waiter, waiting = None, self._waiting
        index = waiting.pop()[0]
        if problem is not None:
            self._results[index] = (ErrorCode.NOT_LEADER, problem, -1, -1, -1)
        if waiting and (waiting := uncommitted(waiting, self._results)):
            self._waiting = waiting
            self._wait_for_last()
        else:
            self._respond()

    def wait_for_sync(self) -> None:
        """Delay the response until this broker's writes so far are on its disk."""
        self._node.durability.when_durable(self._node.store.tree.last_sequence, self._complete_sync)

    def _complete_sync(self, error: Exception | None) -> None:
        if self._waiting:  # else the request has timed out
            if error is not None:
                self._fail_waiting(ErrorCode.NOT_LEADER, "the sync failed")
            self._respond()

    def expire(self) -> None:
        """Time out the request; its written batches may still be committed."""
        if self._waiter is not None:
            self._waiting[-1][1].remove_waiter(self._waiter)
            self._waiter, self._waiting = None, uncommitted(self._waiting, self._results)
        self._fail_waiting(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, _TIMED_OUT)
        self._respond()

    def _fail_waiting(self, code: ErrorCode, detail: str) -> None:
        for index, _, _, _ in self._waiting:
            self._results[index] = (code, detail, -1, -1, -1)

    def _respond(self) -> None:
        self._waiting.clear()
        self._deadlines.remove(self)
        self._deferred.respond(self._results)
