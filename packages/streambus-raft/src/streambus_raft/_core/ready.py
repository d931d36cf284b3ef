"""The work that the caller of ``RaftCore.ready`` must do, and the required order.

    ready = core.ready()
    1. hand ``ready.write`` to the storage    (then, once durable: ``core.persisted(sequence)``)
    2. send ``ready.messages``                       (at once; they need not wait for 1)
    3. restore ``ready.restore``, if there is one    (then ``core.applied(restore.index)``)
    4. apply ``ready.committed``                     (then ``core.applied(last index)``)
    5. serve ``ready.reads`` as they become due, fail ``ready.reads_failed``

Three jobs may run concurrently: step 1, step 2, and steps 3 to 5. Each job may lag by any number of
``Ready`` batches, but must process them in order.

The core withholds votes, acknowledgements and committed entries until ``persisted`` has reported
the write that they depend on. So the caller cannot send a message too early.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.messages import Message
    from streambus_raft._model.storage import SnapshotMeta, Write
    from streambus_raft._types import Index, NodeId, Role, Term


class ReadState(NamedTuple):
    """A read that this node's state machine may serve once it has applied ``index``."""

    ticket: int
    """The id of the read, as returned by ``RaftCore.read_index``."""
    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose


class Standing(NamedTuple):
    """This node's role, term and leader, for observers."""

    role: Role
    term: Term
    leader: NodeId
    """``NO_NODE`` while none is known."""


class Ready(NamedTuple):
    """A batch of work for the caller of ``RaftCore.ready``.

    The module docstring gives the order in which to process the fields.
    """

    write: Write | None
    """Data to store, in ``sequence`` order. Call ``persisted`` only once the write is durable."""
    messages: list[Message]
    """Messages to send immediately. Message loss is tolerated."""
    restore: SnapshotMeta | None
    """A durable snapshot that replaces the state machine's state.

    Restore it after the work of every earlier ``Ready``, and before applying ``committed``.
    """
    committed: list[Entry]
    """Apply each entry once, in order; only those of kind ``COMMAND`` are for the state machine.
    The caller must report progress with ``applied``, or the core stops returning entries."""
    reads: list[ReadState]
    """Serve each read when its index is applied, not earlier."""
    reads_failed: list[int]
    """The ids of reads that failed after a leader change or a lost message. Retry these reads."""
    standing: Standing | None
    """The new role, term and leader if any of them changed; otherwise None."""
    quarantine: str | None
    """Why the node was quarantined; set in one ``Ready`` only.

    From then on, the core sends only ``Refusal`` messages.

    Call ``LogStorage.condemn``, so that the quarantine survives a restart.
    """
