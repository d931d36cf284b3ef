"""A server's metrics and leadership status."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._compat import dataclass_compatible, default_entries_unreadable

if TYPE_CHECKING:
    from streambus_raft._core.status import Status
    from streambus_raft._transport.interface import TransportMetrics


class Leadership(NamedTuple):
    """The leader, as far as a node knows.

    Attributes:
        leader: The leader's node id; None while it is unknown.
        term: The node's term.
        is_leader: Whether the node itself leads.
    """

    leader: int | None
    term: int
    is_leader: bool


@dataclass_compatible
class ServerMetrics(NamedTuple):
    """A point-in-time copy of a server's metrics.

    Attributes:
        status: The core's state: role, term, indexes, membership, and on the leader each member's
            replication progress.
        applied_index: The last entry that the state machine has applied.
        commands_applied: Commands applied since the start of the server.
        proposals_pending: Batches of proposals that are waiting for a result.
        reads_pending: Reads without a result.
        sessions: Open client sessions.
        snapshots_saved: Snapshots written since the start.
        snapshots_failed: Snapshots that this node failed to write.
        snapshots_restored: Snapshots that the state machine restored since the start.
        messages_rejected: Invalid messages, which had no effect.
        entries_unreadable: Committed entries that were skipped (``EnvelopeError``).
        failure: Why the node is quarantined, or None.
        full: Why the node is paused; None while its storage has room.
        transport: The transport's metrics, if available.
    """

    status: Status
    applied_index: int
    commands_applied: int
    proposals_pending: int
    reads_pending: int
    sessions: int
    snapshots_saved: int
    snapshots_failed: int
    snapshots_restored: int
    messages_rejected: int
    entries_unreadable: int
    failure: str | None
    full: str | None
    transport: TransportMetrics | None


default_entries_unreadable(ServerMetrics)
