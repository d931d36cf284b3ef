"""The duties of the core's owner, and their order.

    ready = core.ready()
    1. hand ``ready.write`` to the storage    (then, once durable: ``core.persisted(sequence)``)
    2. send ``ready.messages``                       (at once; they need not wait for 1)
    3. restore ``ready.restore``, if there is one    (then ``core.applied(restore.index)``)
    4. apply ``ready.committed``                     (then ``core.applied(last index)``)
    5. answer ``ready.reads`` as they become due, fail ``ready.reads_failed``

Three jobs may run side by side, each any number of readies behind: 1, 2, and 3 to 5. Each job
keeps the order of the readies.

The core hands out nothing that depends on a write before ``persisted`` has reported that write.
This holds for votes, acknowledgements and entries to apply. So no driver can send a message too
early.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.messages import Message
    from streambus_raft._model.storage import SnapshotMeta, Write
    from streambus_raft._types import Index, NodeId, Role, Term


class ReadState(NamedTuple):
    """A read that this node's state machine may answer once it has applied ``index``."""

    ticket: int
    """The ticket that ``read_index`` returned."""
    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose


class Standing(NamedTuple):
    """This node's role, term and leader, for observers."""

    role: Role
    term: Term
    leader: NodeId
    """``NO_NODE`` while none is known."""


class Ready(NamedTuple):
    """The owner's next duties; the module's docstring gives their order."""

    write: Write | None
    """Write it to the storage, in the order of ``sequence``. Duty: call ``persisted`` when it is
    durable, not earlier."""
    messages: list[Message]
    """Send them at once. They may be lost."""
    restore: SnapshotMeta | None
    """Replace the state machine's whole state by this durable snapshot. Duty: after everything
    of earlier readies, and before ``committed`` of this one."""
    committed: list[Entry]
    """Apply each entry once, in order; only those of kind ``COMMAND`` are for the state machine.
    Duty: call ``applied``, or no more entries will come."""
    reads: list[ReadState]
    """Answer each read when its index is applied, not earlier."""
    reads_failed: list[int]
    """Tickets of reads that get no answer, because the leader changed or a message was lost. Ask
    again."""
    standing: Standing | None
    """Set if role, term or leader changed."""
    quarantine: str | None
    """The reason why this node takes no part any more; set once. Duty: call
    ``LogStorage.condemn``, so that a restart does not forget it. Only refusals to send follow."""
