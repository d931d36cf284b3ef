"""Fences clones of a cluster out of each other's backup.

A copied data directory has the id of its cluster. Original and copy then give the same leader
epochs and partition ids to different records, so the ledger cannot tell their logs apart.

Rules:
    1. Each manifest carries a random *writer id*. The controller commits that id to the metadata
       first. So a copy lacks all ids that were generated after it was made.
    2. A controller continues a backup only if its metadata has the id of the last manifest. Of two
       clones, only the first to write a manifest can therefore continue the backup.
    3. The controller generates a new id before it saves a new partition or leader epoch. So a copy
       that has an id also knows all epochs that were saved under it, and will not reuse them.
    4. The controller also generates a new id for each volume (a group of merged manifests), so a
       disk image of a running broker soon lacks the current id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.backup.format import STANDING_EVERY
from streambus_broker.controller.commands import AddBackupWriter
from streambus_broker.errors import BackupError, RefusedError, UncertainError

if TYPE_CHECKING:
    from streambus_broker.backup.ledger import BackupState
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_ID_BYTES = 8
_CATCH_UP_S = 5.0
_RESUME_HINT = "the backup resumes automatically"


class WriterFence:
    """Manages the writer ids that stop a cloned cluster from writing to the same backup.

    Args:
        node: This broker.
        quorum: Commits writer ids.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        self._node = node
        self._quorum = quorum
        self._id = b""
        self._generated_for: tuple[int, dict[int, int]] = (-1, {})  # a volume, and leader epochs

    async def check(self, url: str, ledger: BackupState) -> None:
        """Check that this cluster, and not a clone of it, wrote the last manifest.

        Raises:
            BackupError: A clone wrote the manifest, or this broker cannot currently determine the
                writer.
        """
        if not ledger.writer or self._is_own_id(ledger.writer):
            return
        if not await self._quorum.catch_up(_CATCH_UP_S):  # a new or deposed controller may lag
            raise BackupError(url, "has to wait for the metadata quorum", _RESUME_HINT)
        if not self._is_own_id(ledger.writer):
            problem = (
                "was continued by another copy of this cluster, as from a copied or older data"
                " directory; this cluster saves nothing, and the latest restore"
                " points are the copy's"
            )
            remedy = "run `streambus backup start` with a new URL, or `streambus backup stop`"
            raise BackupError(url, problem, remedy)

    def _is_own_id(self, writer: bytes) -> bool:
        """Whether this cluster generated the writer id; ignores the URL, as backups can move."""
        return any(writer in each for each in self._node.state.backup_writers.values())

    async def id_for(self, url: str, ledger: BackupState) -> bytes:
        """Return the committed writer id for the manifest that the ledger has just drafted.

        Raises:
            BackupError: A new id cannot be committed now.
        """
        epochs = {partition_id: end.leader_epoch for partition_id, end in ledger.ends.items()}
        wanted = (ledger.number // STANDING_EVERY, epochs)
        is_newest = self._node.state.backup_writers.get(url, ())[-1:] == (self._id,)
        if not is_newest or wanted != self._generated_for:
            new_id = self._node.random.randbytes(_ID_BYTES)
            try:
                await self._quorum.propose(AddBackupWriter(url, new_id, ledger.writer))
            except (RefusedError, UncertainError) as error:
                raise BackupError(url, f"has to wait: {error}", _RESUME_HINT) from error
            self._id, self._generated_for = new_id, wanted
        return self._id
