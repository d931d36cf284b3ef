"""Recognises an older copy of this broker's data directory, such as a restored image of its disk.

Such a copy has the identity of the original, and lacks records that the original acknowledged. If
the copy counted as in sync it might lead, and the other replicas would truncate those records.

So the broker writes a rising stamp behind its records, syncs it, and then notes it in the metadata.
A directory with a lower stamp than the noted one is an older copy. Its broker registers as one that
has lost records, and leaves every in-sync set.

A copy goes unnoticed if no stamp was noted after it was made. A broker stamps after its start, and
then every `STAMP_S` while it writes. A copy also goes unnoticed if it forms a majority alone, or
with voters that missed the later stamps.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.command_kinds import LEVEL_OF
from streambus_broker.controller.commands import NoteStamp
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.log.keys import STAMP_KEY
from streambus_broker.quorum.identity import next_stamp
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

STAMP_S = 10.0


class Stamps:
    """Stamps this broker's data directory, and compares it with the metadata.

    Args:
        node: This broker.
        quorum: The metadata quorum.

    Raises:
        StorageError: The stored stamp cannot be read.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        self._node = node
        self._quorum = quorum
        self._stamp = int.from_bytes(node.store.tree.get(STAMP_KEY) or b"")
        self._stamped: int | None = None  # the sequence number of the last noted stamp
        self._due_s = 0.0

    def is_older_copy(self) -> bool:
        """Whether the up-to-date metadata has a later stamp than the directory."""
        node = self._node
        if self._quorum.is_alone:
            return False  # no other voter could know more
        return self._stamp < node.state.stamps.get(node.config.node_id, 0)

    async def look(self) -> float:
        """Stamp the directory if that is due; return the seconds until it may be due again."""
        node, tree, me = self._node, self._node.store.tree, self._node.me
        left_s = self._due_s - node.steady_s()
        if left_s > 0:
            return left_s
        has_witnesses = (
            not self._quorum.is_alone and node.state.cluster.level >= LEVEL_OF[NoteStamp]
        )
        if me is None or not has_witnesses or tree.last_sequence == self._stamped:
            return STAMP_S
        self._due_s = node.steady_s() + STAMP_S
        stamp = self._stamp = next_stamp(node, self._stamp)
        try:
            sequence = tree.put(STAMP_KEY, stamp.to_bytes(8))
            await node.durability.durable(sequence)
            await self._quorum.propose(NoteStamp(me.broker_id, me.epoch, stamp))
            self._stamped = sequence
        except (StorageError, RefusedError, UncertainError):
            pass  # the next stamp will do; appends report a failing storage
        return STAMP_S
