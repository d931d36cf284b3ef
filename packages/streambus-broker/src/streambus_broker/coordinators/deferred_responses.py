"""A coordinator's responses, each held back until the state that it reflects is committed.

The responses wait in a queue, and only the first has a timer, because ten thousand members may join
within one fsync.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from streambus_broker.partitions.node import when_committed
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.network.calls import DeferredResponse
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica


class DeferredResponses:
    """Queues responses until one partition of the coordination log has committed their state.

    Args:
        node: This broker.
        replica: The partition, which this broker leads.
    """

    def __init__(self, node: Node, replica: Replica) -> None:
        self._node = node
        self._replica = replica
        self._waiting: deque[tuple[int, DeferredResponse, Any]] = deque()

    def respond_when_committed(self, end: int, deferred: DeferredResponse, message: Any) -> None:
        """Send a response once the log is committed up to offset ``end``.

        ``end`` must not decrease from one call to the next.
        """
        if self.is_committed(end):
            deferred.respond(message)
            return
        self._waiting.append((end, deferred, message))
        if len(self._waiting) == 1:
            when_committed(self._node, self._replica, end, self._on_commit)

    def is_committed(self, end: int) -> bool:
        """Whether the log is committed up to ``end``, so that a response need not wait."""
        leading = self._replica.leading
        return leading is not None and leading.high_watermark >= end

    def _on_commit(self, problem: str | None) -> None:
        """Send the responses whose state is now committed, or fail all if the commit failed."""
        waiting = self._waiting
        while waiting and (problem is not None or self.is_committed(waiting[0][0])):
            _, deferred, message = waiting.popleft()
            if problem is None:
                deferred.respond(message)
            else:
                detail = f"the change may or may not have been committed: {problem}"
                deferred.respond_error(ErrorCode.NOT_LEADER, detail)
        if waiting:
            when_committed(self._node, self._replica, waiting[0][0], self._on_commit)
