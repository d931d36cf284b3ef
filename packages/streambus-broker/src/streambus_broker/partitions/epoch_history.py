"""The leader epochs of both tiers: a rebuilt replica stores only those of its local records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.partitions.epochs import NO_EPOCH, LeaderEpochs

if TYPE_CHECKING:
    from streambus_broker.partitions.replica_log import ReplicaLog


def epoch_history(stored: ReplicaLog, epoch: int = NO_EPOCH) -> LeaderEpochs:
    """Return a history that knows where ``epoch`` and all later epochs end.

    Raises:
        RemotePendingError: The manifest is needed, and is being downloaded.
        RemoteReadError: It cannot be read.
    """
    local, remote = stored.epochs, stored.log.remote
    if remote is None or (local.epochs and (local.epochs[0] <= epoch or local.starts[0] == 0)):
        return local
    earlier: tuple[tuple[int, int], ...] = ((remote.last_epoch, remote.end_offset - 1),)
    if not NO_EPOCH < remote.last_epoch <= epoch:  # a link's cut leaves the last epoch unknown
        earlier = stored.store.remote_reader().epochs(stored.log)
    history = LeaderEpochs()
    for each in (*earlier, *zip(local.epochs, local.starts, strict=True)):
        history.assign(*each)
    return history
