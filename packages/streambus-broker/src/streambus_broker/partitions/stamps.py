"""Detects an older copy of a data directory, whose truncated records could win an election.

Elections rank logs by their last leader epoch. A follower may truncate records of an epoch that its
leader lacks, and then help to commit records of an earlier epoch. If an older copy of its directory
were restored, the truncated records would reappear, and that log would outrank the complete logs
(figure 8 of the Raft paper).

So after such a truncation, and at each start, the broker writes an increasing version number (the
*stamp*) to its data directory, after the records. It syncs the stamp, and also stores it in the
cluster metadata. Only then does the replica fetch again. A directory with a lower stamp than the
stamp in the metadata has lost records, and its broker leaves every in-sync set.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import NoteStamp
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.log.keys import DIRECTORY_GENERATION_KEY
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.partitions.interfaces import Propose, StampHost

CHECK_INTERVAL_S = 0.1
_IDLE_INTERVAL_S = 10.0


class DirectoryStamps:
    """Detects whether the data directory was replaced by an older copy.

    An increasing number, the stamp, is written to both the directory and the cluster metadata, and
    the two values are compared.

    Args:
        node: This broker.

    Attributes:
        stored: The last stamp that was written.
        held: The ids of the partitions that do not fetch until a stamp is recorded in the metadata.

    Raises:
        StorageError: The stored stamp cannot be read.
    """

    def __init__(self, node: StampHost) -> None:
        self.stored = int.from_bytes(node.store.tree.get(DIRECTORY_GENERATION_KEY) or b"")
        self.held: set[int] = set()
        self._node = node
        self._truncations = 0

    @property
    def is_older_copy(self) -> bool:
        """Whether the directory's version stamp is lower than the stamp in the cluster metadata.

        The local metadata must be up to date.
        """
        return self.stored < self._committed_stamp

    @property
    def _committed_stamp(self) -> int:
        return self._node.state.stamps.get(self._node.config.node_id, 0)

    async def write(self) -> int:
        """Write and sync a higher version stamp for the data directory.

        The stamp is the current time in milliseconds, unless the clock has moved backwards.

        Raises:
            StorageError: The stamp could not be written or synced.
        """
        node = self._node
        stamp = max(node.clock_ms(), self._committed_stamp + 1, self.stored + 1)
        sequence = node.store.tree.put(DIRECTORY_GENERATION_KEY, stamp.to_bytes(8))
        self.stored = stamp
        await node.durability.wait_durable(sequence)
        return stamp

    async def publish(self, propose: Propose) -> bool:
        """Write a new version stamp to the directory and the metadata; return True on success."""
        registration = self._node.registration
        if registration is not None:
            with contextlib.suppress(StorageError, RefusedError, UncertainError):
                await propose(
                    NoteStamp(registration.broker_id, registration.epoch, await self.write())
                )
                return True
        return False

    def pause_fetching(self, *partition_ids: int) -> None:
        """Pause replicating partitions until the metadata has a new directory version stamp."""
        self.held.update(partition_ids)
        self._truncations += 1
        self._node.wake_jobs()

    async def check(self, propose: Propose) -> float | None:
        """Record a new directory version stamp if any partition is paused waiting for it.

        Returns the seconds to wait before the next check, if any.
        """
        node, truncations = self._node, self._truncations
        if self.held and await self.publish(propose) and truncations == self._truncations:
            released, self.held = self.held, set()
            for partition_id in sorted(released & node.replicas.keys()):
                node.fetchers.follow(node.replicas[partition_id])
        return None if self.held else _IDLE_INTERVAL_S
