"""A leader's view of one member's progress, and flow control towards that member.

::

                    accepted                     compacted away
      PROBE ────────────────────► REPLICATE ─────────────────────┐
        ▲  ▲     rejected, lost        │                         ▼
        │  └───────────────────────────┘                      SNAPSHOT
        └──────────────── installed, or caught up otherwise ─────┘

PROBE: one append is in flight at a time, until the leader knows where the logs match. REPLICATE:
appends follow each other without waiting, within a window. SNAPSHOT: one chunk of a snapshot is in
flight at a time, and no entries.

Invariants: ``match < next``; ``match`` only grows within a session; in REPLICATE every entry from
``match + 1`` to ``next - 1`` was sent in this session.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

from streambus_raft._core.backlog import Backlog

if TYPE_CHECKING:
    from streambus_raft._model.storage import SnapshotMeta
    from streambus_raft._types import Index


class ProgressState(IntEnum):
    """How a member is being brought up to date."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class InflightWindow:
    """In-flight appends, bounded in number and bytes.

    The limit on appends adapts like TCP's congestion window: a rejection halves it, and each
    success adds one. If the network reorders messages, the follower rejects every append that
    arrives early. With a fixed window, each rejection would trigger a full window of new appends,
    and the retransmissions would never stop.
    """

    __slots__ = ("appends_max", "bytes_max", "limit", "sent")

    def __init__(self, appends_max: int, bytes_max: int) -> None:
        self.appends_max = appends_max
        self.bytes_max = bytes_max
        self.limit = appends_max
        """Appends that may be in flight at present; 1 to ``appends_max``."""
        self.sent = Backlog()

    @property
    def is_full(self) -> bool:
        """Whether the next append has to wait for a response."""
        return len(self.sent.groups) >= self.limit or self.sent.bytes >= self.bytes_max

    def grow(self) -> None:
        """Widen the window, because the member acknowledged new entries."""
        self.limit = min(self.limit + 1, self.appends_max)

    def shrink(self) -> None:
        """Halve the window, because the member rejected an append."""
        self.limit = max(self.limit // 2, 1)


class Progress:
    """One member as its leader sees it; mutable, owned by the leader's state."""

    __slots__ = (
        "abandoned_snapshot_index",
        "active",
        "commit_sent",
        "foreign",
        "lag",
        "match",
        "next",
        "probe_sent",
        "quarantine_reason",
        "session",
        "snapshot",
        "snapshot_idle_ticks",
        "snapshot_offset",
        "stalled_ticks",
        "state",
        "storage_id",
        "window",
    )

    def __init__(self, next_index: Index, session: int, window: InflightWindow) -> None:
        self.match: Index = 0
        """The last index that is durable at the member; used to compute the commit index."""
        self.next: Index = next_index
        """The index of the next entry to send."""
        self.state = ProgressState.PROBE
        self.session = session
        self.window = window
        self.probe_sent = False
        """Whether a probing append is in flight; an append or heartbeat response clears this."""
        self.active = False
        """The leader has heard from this member since its last check for a quorum."""
        self.commit_sent: Index = 0
        """The highest commit index sent to the member."""
        self.storage_id = 0
        """The storage id in the member's responses; 0 if unknown."""
        self.foreign = False
        """The member's storage id differs from the configuration's, so quorums exclude it."""
        self.quarantine_reason: str | None = None
        """The quarantine reason that the member reported; None if not quarantined."""
        self.snapshot: SnapshotMeta | None = None
        self.snapshot_offset = 0
        """The byte offset of the snapshot chunk in flight."""
        self.snapshot_idle_ticks = 0
        """Ticks since the in-flight snapshot chunk was sent."""
        self.stalled_ticks = 0
        """Ticks that the member has spent behind the commit index since its last progress."""
        self.lag: Backlog | None = None
        """While the member catches up from a snapshot: the entries committed since it began."""
        self.abandoned_snapshot_index: Index = 0
        """The newest snapshot at the time when ``lag`` last exceeded its limit."""

    def become_probe(self) -> None:
        """Probe for the last matching entry, starting from the known match."""
        self.state = ProgressState.PROBE
        self.next = self.match + 1
        self.probe_sent = False
        self.snapshot = None
        self.window.sent.clear()

    def become_replicate(self) -> None:
        """Pipeline appends, now that the logs are known to match."""
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1
        self.snapshot = None
        self.window.sent.clear()

    def become_snapshot(self, meta: SnapshotMeta) -> None:
        """Send the snapshot ``meta`` first, because the entries were compacted away."""
        self.state = ProgressState.SNAPSHOT
        self.snapshot = meta
        self.snapshot_offset = 0
        self.snapshot_idle_ticks = 0
        self.window.sent.clear()

    @property
    def is_paused(self) -> bool:
        """Whether no append may be sent now."""
        if self.state == ProgressState.REPLICATE:
            return self.window.is_full
        return self.state == ProgressState.SNAPSHOT or self.probe_sent

    def record_ack(self, index: Index) -> bool:
        """Record an acknowledgement up to ``index``; return whether the match index advanced."""
        self.window.sent.release(index)
        if index <= self.match:
            return False
        self.window.grow()
        self.stalled_ticks = 0
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def record_rejection(self, index: Index, hint: Index) -> bool:
        """Record a log mismatch at ``index``; return False if the rejection is stale.

        The next append follows the entry at ``hint``.
        """
        if self.state == ProgressState.REPLICATE:
            # Ignore the rejection of an append that was sent before probing last restarted.
            if not self.match < index < self.next:
                return False
            self.become_probe()
            self.window.shrink()
            return True
        if self.state != ProgressState.PROBE or index != self.next - 1:
            return False
        self.next = max(min(index, hint + 1), self.match + 1)
        self.probe_sent = False
        return True
