"""The history of configurations in a node's log."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_raft._model.membership import Membership
    from streambus_raft._types import Index, NodeId


class MembershipHistory:
    """The membership configurations in the snapshot and the log, ordered by log index.

    The newest configuration is active, even if uncommitted. If its entry is truncated, the previous
    configuration becomes active again (paper, section 6).
    """

    def __init__(self, index: Index, membership: Membership) -> None:
        self._history: list[tuple[Index, Membership]] = [(index, membership)]

    @property
    def current(self) -> Membership:
        """The active configuration."""
        return self._history[-1][1]

    @property
    def index(self) -> Index:
        """The log index of the active configuration."""
        return self._history[-1][0]

    def append(self, index: Index, membership: Membership) -> None:
        """Add the configuration of a new entry."""
        self._history.append((index, membership))

    def truncate(self, start: Index) -> bool:
        """Drop configurations from ``start`` on; return whether the active one changed."""
        before = len(self._history)
        while len(self._history) > 1 and self._history[-1][0] >= start:
            self._history.pop()
        return len(self._history) != before

    def restore(self, index: Index, membership: Membership) -> None:
        """Start again with the configuration of a snapshot, which replaces the log."""
        self._history = [(index, membership)]

    def at(self, index: Index) -> Membership:
        """Return the configuration that was active at ``index``, which must not be compacted."""
        for start, membership in reversed(self._history):
            if start <= index:
                return membership
        return self._history[0][1]

    def compact(self, index: Index) -> None:
        """Drop the configurations that were active only before ``index``."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            self._history.pop(0)

    def may_campaign(self, node: NodeId, commit: Index) -> bool:
        """Whether ``node`` is a voter now, or would be if uncommitted entries were truncated.

        A leader that removes itself and crashes may be the only node that has the removal entry.
        That node must campaign so that the others can continue (thesis, section 4.2.2).
        """
        for index, membership in reversed(self._history):
            if membership.is_voter(node):
                return True
            if index <= commit:
                return False
        return False
