"""The settings of one node's core."""

from __future__ import annotations

from dataclasses import dataclass

from streambus_raft._arguments import check_setting
from streambus_raft._types import NUMBER_MAX, NodeId
from streambus_raft.errors import ConfigError

PRIORITY_MAX = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """How one node behaves. Times are in ticks, whose length the caller chooses.

    Raises:
        ConfigError: a value is out of range, or two values contradict each other.
    """

    node_id: NodeId

    heartbeat_ticks: int = 2
    """Ticks between two heartbeats of a leader. 1 or more."""
    election_ticks: int = 10
    """The election timeout. Each actual timeout is random, between this value and twice it.

    Must exceed ``2 * heartbeat_ticks``, so that one lost heartbeat causes no election.
    """
    priority: int = PRIORITY_MAX
    """0 to 100. A node with a lower priority waits longer before its first campaign: up to twice
    ``election_ticks`` more. This is a preference, not a veto: such a node can still win, and its
    later campaigns wait no longer than others'. 0 campaigns only as the only voter, or when a
    leader hands over to it. Failover needs an up-to-date voter with a priority above 0."""
    pre_vote: bool = True
    """Whether a node checks that it could win an election before it increments its term.

    This keeps a partitioned node from deposing the leader when it reconnects (thesis, section 9.6).
    """
    check_quorum: bool = True
    """A leader steps down after ``election_ticks`` without contact to a quorum. Followers of a live
    leader ignore candidates (thesis, sections 4.2.3 and 6.2). Lease reads need it."""
    quorum_ticks: int = 1
    """How many ticks a leader may go without contact to a quorum before it steps down.

    Applies only with ``check_quorum``, and only if greater than ``election_ticks``.

    Raise this value on busy machines, where late responses would cause needless elections. The cost
    is that a partitioned leader takes longer to step down. The followers' election timeout is
    unaffected.
    """
    storage_stall_ticks: int = 20
    """A leader steps down if its own write takes longer than this, and another voter has made
    the same entries durable. 1 or more."""

    tick_seconds: float = 0.1
    """The length of a tick. The core uses it only to compute the length of a lease."""
    clock_drift_max: float = 0.1
    """How much faster one node's clock may run than another's, as a fraction below 1. It
    shortens the lease."""

    append_bytes_max: int = 1 << 20
    """Maximum bytes of entries per append message. A larger entry is sent alone."""
    inflight_appends_max: int = 64
    """Maximum number of append messages in flight to one follower."""
    inflight_bytes_max: int = 16 << 20
    """Maximum bytes of entries in flight to one follower."""
    command_bytes_max: int = 16 << 20
    """Maximum size of one proposed command, in bytes."""
    uncommitted_bytes_max: int = 64 << 20
    """Maximum bytes proposed but not yet committed; further proposals raise ``BusyError``."""
    apply_bytes_max: int = 16 << 20
    """Maximum bytes of entries returned for applying and not yet reported as applied."""
    snapshot_chunk_bytes: int = 1 << 20
    """Bytes of one chunk of a snapshot."""
    pending_reads_max: int = 100_000
    """Maximum number of pending reads; further reads raise ``BusyError``.

    A read is pending while it waits for a quorum or for the leader's first commit in its term.
    """

    def __post_init__(self) -> None:
        for name, low, high in (
            ("node_id", 1, NUMBER_MAX),
            ("heartbeat_ticks", 1, 1 << 30),
            ("election_ticks", 3, 1 << 30),
            ("priority", 0, PRIORITY_MAX),
            ("quorum_ticks", 1, 1 << 30),
            ("storage_stall_ticks", 1, 1 << 30),
            ("append_bytes_max", 1, 1 << 30),
            ("inflight_appends_max", 1, 1 << 20),
            ("inflight_bytes_max", 1, 1 << 40),
            ("command_bytes_max", 1, 1 << 30),
            ("uncommitted_bytes_max", 1, 1 << 40),
            ("apply_bytes_max", 1, 1 << 40),
            ("snapshot_chunk_bytes", 1, 1 << 30),
            ("pending_reads_max", 1, 1 << 30),
        ):
            check_setting(name, getattr(self, name), low, high)
        for name in ("pre_vote", "check_quorum"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(f"{name} is {getattr(self, name)!r}; it must be True or False")
        for name in ("tick_seconds", "clock_drift_max"):
            if not isinstance(getattr(self, name), int | float):
                raise ConfigError(f"{name} is {getattr(self, name)!r}; it must be a number")
        if self.election_ticks <= 2 * self.heartbeat_ticks:
            raise ConfigError(
                f"election_ticks is {self.election_ticks}; it must be more than twice"
                f" heartbeat_ticks, which is {self.heartbeat_ticks}"
            )
        if not 0 < self.tick_seconds <= 3600:
            raise ConfigError(
                f"tick_seconds is {self.tick_seconds!r}; it must be above 0 and at most 3600"
            )
        if not 0 <= self.clock_drift_max < 1:
            raise ConfigError(
                f"clock_drift_max is {self.clock_drift_max!r}; it must be from 0 to below 1"
            )

    @property
    def lease_seconds(self) -> float:
        """The length of a leader lease, from the start of an acknowledged heartbeat round.

        No other leader can be elected during the lease.

        The lease is based on one tick less than ``election_ticks``, because a follower's next tick
        may come at once.
        """
        return (self.election_ticks - 1) * self.tick_seconds / (1 + self.clock_drift_max)
