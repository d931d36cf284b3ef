"""Keeps a new leader's log continuous with the partition's remote log.

Remote records are committed, and no election takes them back. So a winner that is behind the remote
log, or diverges from it, restarts empty at the remote end. Clean elections need the check too: a
crash can bring back a discarded log, which outranks an empty one (``tests/models/election.pml``).
Only the metadata decides this, never the object store; `rescue` restarts the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.partitions.epochs import NO_EPOCH

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.records import RemoteLog
    from streambus_broker.partitions.replica_log import ReplicaLog

    EpochStarts = Iterable[tuple[int, int]]
    """A log's leader epochs, each with its first offset."""


def reaches(remote: RemoteLog, epochs: EpochStarts, end_offset: int) -> bool:
    """Whether a log extends to the remote end, and knows of no other leader epoch there."""
    epoch = max((each for each, start in epochs if start < remote.end_offset), default=NO_EPOCH)
    is_same = epoch == remote.last_epoch or NO_EPOCH in (epoch, remote.last_epoch)
    return end_offset >= remote.end_offset and is_same


def end_as_leader(
    remote: RemoteLog | None, epochs: EpochStarts, last_epoch: int, end_offset: int
) -> tuple[int, int]:
    """The partition's last leader epoch and end offset if the replica with this log is elected."""
    if remote is None:
        return last_epoch, end_offset
    if reaches(remote, epochs, end_offset):
        return max(last_epoch, remote.last_epoch), end_offset
    return remote.last_epoch, remote.end_offset


def continues_remote(stored: ReplicaLog) -> bool:
    """Whether a replica's log and the remote log form one log.

    Raises:
        StorageError: The log cannot be read.
    """
    log, remote = stored.log, stored.log.remote
    epochs = zip(stored.epochs.epochs, stored.epochs.starts, strict=True)
    if remote is None or reaches(remote, epochs, log.next_offset):
        return True
    if log.next_offset < remote.end_offset:
        return False
    # A repair can leave an outdated list of epochs, so the batch itself decides.
    for header in stored.store.headers(log, remote.end_offset - 1, log.next_offset):
        if header.base_offset < remote.end_offset:
            return header.leader_epoch == remote.last_epoch
        return header.leader_epoch >= remote.last_epoch
    return log.next_offset > remote.end_offset
