"""Notifies tasks when a node's role, term or leader changes, or when the node stops."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_raft._event_loop import Signal
from streambus_raft._server.metrics import Leadership
from streambus_raft._types import Role

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_raft._core.ready import Standing
    from streambus_raft._event_loop import EventLoop


class LeadershipWatch:
    """Wakes the tasks that watch a node.

    Attributes:
        leadership: The leader, as far as the node knows.
    """

    def __init__(self) -> None:
        self.leadership = Leadership(None, 0, is_leader=False)
        self._watchers: dict[Signal, None] = {}

    def update(self, soft_state: Standing) -> None:
        """Record a new role, term or leader."""
        self.leadership = Leadership(
            soft_state.leader or None, soft_state.term, soft_state.role == Role.LEADER
        )
        self.wake()

    def wake(self) -> None:
        """Wake all watchers after a change of role, term or leader, or at shutdown."""
        for watcher in self._watchers:
            watcher.set()

    @contextmanager
    def watcher(self, loop: EventLoop) -> Iterator[Signal]:
        """Provide a task with a signal that is set at each leadership change and at shutdown."""
        signal = Signal(loop)
        self._watchers[signal] = None
        try:
            yield signal
        finally:
            del self._watchers[signal]
