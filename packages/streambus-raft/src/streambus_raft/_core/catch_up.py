"""Retention of the snapshot and the log that a member needs in order to catch up.

Under steady writes, a snapshot transfer may take longer than the interval between two snapshots.
If the leader replaced the snapshot, or compacted the log after it, the transfer would restart
forever. The leader therefore retains both, from the member's first acknowledged chunk until the
member reaches the commit index.

Two limits bound the leader's disk use:

- The leader retains nothing for a member that has made no progress for ``STALL_TIMEOUTS`` election
  timeouts.
- The leader abandons the attempt once the member has fallen further behind by ``LAG_SNAPSHOTS``
  times the snapshot's size plus ``inflight_bytes_max``. A newer snapshot starts a new attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from streambus_raft._core.backlog import Backlog

if TYPE_CHECKING:
    from streambus_raft._core.progress import Progress
    from streambus_raft._core.state import Node
    from streambus_raft._types import Index

STALL_TIMEOUTS: Final = 10
"""Allows for the pause after the last chunk, while the member verifies the whole snapshot."""
LAG_SNAPSHOTS: Final = 4
"""A transfer that is faster than the writes needs less than one snapshot's size."""


def record_chunk(progress: Progress, snapshot_index: Index) -> None:
    """Record that a member has acknowledged another part of a snapshot."""
    progress.stalled_ticks = 0
    if progress.lag is not None:
        progress.lag.release(snapshot_index)
    elif snapshot_index > progress.abandoned_snapshot_index:
        progress.lag = Backlog()


def record_committed(node: Node, last: Index, size_bytes: int) -> None:
    """Add newly committed entries to the lag of each member that is catching up."""
    for progress in node.progress.values():
        if progress.lag is not None:
            progress.lag.add(last, size_bytes)
            progress.lag.release(progress.match)
            newest = node.storage.snapshot()
            bytes_max = LAG_SNAPSHOTS * newest.size_bytes + node.config.inflight_bytes_max
            if progress.lag.bytes > bytes_max:
                progress.lag, progress.abandoned_snapshot_index = None, newest.index


def tick(node: Node, progress: Progress) -> None:
    """Count a tick without progress, or end the retention for a member that has caught up."""
    if progress.match < node.commit:
        progress.stalled_ticks += 1
    else:
        progress.lag = None


def retained_after(node: Node, progress: Progress) -> Index | None:
    """Return the index after which the log is retained for a member; None if it is not."""
    if progress.lag is None or progress.stalled_ticks > STALL_TIMEOUTS * node.config.election_ticks:
        return None
    index = progress.match if progress.snapshot is None else progress.snapshot.index
    return index if index + 1 >= node.log.first() else None
