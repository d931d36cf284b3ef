"""The sessions of group members and their expiry, kept in memory only.

A new coordinator starts without sessions, and gives each member a full session timeout.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.coordinators.shard import Group
    from streambus_protocol import BusyRange, GroupHeartbeatRequest

SESSION_S = 10.0
"""The session timeout. A member also stops reading after this time, by its own clock."""
BROKEN_S = 1.5
"""A session expires this long after its connection closes, unless the member reconnects."""
RETURN_S = 30.0
"""How long an owner may take to finish its current record and release a revoked partition."""
PAUSE_S = 50e-6
"""The pause after a rebalance, in seconds per member and per partition.

It is at least ten times as long as the rebalance takes. If many members join at once, they are
therefore assigned their partitions together.
"""

_BUSY_RANGES_MAX = 256
"""The maximum number of in-progress offset ranges (``busy_at``) kept from a heartbeat."""


class MemberTimeouts(NamedTuple):
    """A member's timeouts.

    Attributes:
        session_s: The time without a heartbeat after which the session expires.
        broken_s: The time without a connection after which the session expires.
        return_s: Time to return a revoked partition before the coordinator takes it away.
    """

    session_s: float = SESSION_S
    broken_s: float = BROKEN_S
    return_s: float = RETURN_S


DEFAULT_TIMEOUTS = MemberTimeouts()
"""The timeouts of members that do not specify their own."""


class MemberSession:
    """A coordinator's in-memory state of one member.

    Attributes:
        heard_s: The time of its last heartbeat; initially, when this coordinator took over.
        greeted: Whether it has sent this coordinator a heartbeat.
        broken_s: When its connection closed; None while it is connected.
        sequence: The sequence number of its last heartbeat.
        takes_more: Whether it may be given partitions.
        busy_ms: How long the application has been processing one record.
        busy_at: The records that the application is processing.
        timeouts: Its timeouts.
    """

    __slots__ = (
        "broken_s",
        "busy_at",
        "busy_ms",
        "greeted",
        "heard_s",
        "sequence",
        "takes_more",
        "timeouts",
    )

    def __init__(self, now_s: float) -> None:
        self.heard_s = now_s
        self.greeted = False
        self.sequence = -1
        self.broken_s: float | None = None
        self.takes_more = True
        self.busy_ms = 0
        self.busy_at: tuple[BusyRange, ...] = ()
        self.timeouts = DEFAULT_TIMEOUTS

    def observe(
        self, sequence: int, busy_ms: int, busy_at: tuple[BusyRange, ...], now_s: float
    ) -> None:
        """Update the session with the sequence number and activity of an accepted heartbeat."""
        self.heard_s, self.broken_s, self.greeted = now_s, None, True
        self.sequence, self.busy_ms, self.busy_at = sequence, busy_ms, busy_at

    def dies_at(self, *, named: bool) -> float:
        """Return the time at which the session expires unless a heartbeat arrives.

        A static member (``named``) gets the full session timeout even after a disconnect.
        """
        dies_s = self.heard_s + self.timeouts.session_s
        if self.broken_s is None or named:
            return dies_s
        return min(dies_s, self.broken_s + self.timeouts.broken_s)


class GroupSessions:
    """A coordinator's in-memory state of one group.

    Attributes:
        present: Each member's session, by member id.
        asked_back: The deadline for returning each revoked partition, by claim epoch.
        settled: Whether the assignment is up to date, so that no rebalance is needed.
        paused_until_s: The earliest time of the next rebalance; larger groups wait longer.
        by_range: Whether the group uses the range assignor.
    """

    __slots__ = ("asked_back", "by_range", "paused_until_s", "present", "settled")

    def __init__(self) -> None:
        self.present: dict[str, MemberSession] = {}
        self.asked_back: dict[int, float] = {}
        self.settled = False
        self.paused_until_s = -math.inf
        self.by_range = False

    def sync_members(self, group: Group, now_s: float) -> None:
        """Start a session for each stored member that lacks one; drop those of former members."""
        for member_id in group.members:
            if member_id not in self.present:
                self.present[member_id] = MemberSession(now_s)
        for member_id in [each for each in self.present if each not in group.members]:
            del self.present[member_id]

    def is_overtaken(self, heartbeat: GroupHeartbeatRequest) -> bool:
        """Whether a newer heartbeat of this member has already arrived."""
        session = self.present.get(heartbeat.member_id)
        return session is not None and heartbeat.sequence < session.sequence

    def observe(self, heartbeat: GroupHeartbeatRequest, now_s: float) -> None:
        """Record an accepted heartbeat."""
        session = self.present.get(heartbeat.member_id)
        if session is None:
            session = self.present[heartbeat.member_id] = MemberSession(now_s)
        session.observe(
            heartbeat.sequence, heartbeat.busy_ms, heartbeat.busy_at[:_BUSY_RANGES_MAX], now_s
        )
        if session.takes_more != heartbeat.takes_more:
            session.takes_more = heartbeat.takes_more
            self.settled = False

    def extend_sessions(self, seconds: float) -> None:
        """Extend all sessions by the time for which this broker was paused."""
        for session in self.present.values():
            session.heard_s += seconds
            if session.broken_s is not None:
                session.broken_s += seconds

    def follow(self, asked_back: dict[int, float], group: Group, now_s: float) -> None:
        """Record a stored rebalance's revocation deadlines, and delay the next rebalance."""
        self.asked_back = asked_back
        self.settled = True
        self.paused_until_s = now_s + PAUSE_S * (len(group.members) + len(group.claims))

    def next_due(self, group: Group) -> float:
        """Return the time of the next session expiry, revocation timeout or rebalance."""
        times = [
            session.dies_at(named=group.members[member_id].name is not None)
            for member_id, session in self.present.items()
            if member_id in group.members
        ]
        if not self.settled:
            times.append(self.paused_until_s)
        return min([*times, *self.asked_back.values()], default=math.inf)
