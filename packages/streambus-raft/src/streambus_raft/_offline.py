"""Operations on the log of a stopped node, for tools that recover or migrate a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._model.entry import EntryKind
from streambus_raft._model.envelope import decode_envelope
from streambus_raft._model.membership import decode_membership
from streambus_raft._model.storage import READ_BYTES, snapshot_chunks
from streambus_raft._server.replica import Replica, sessions_prefix
from streambus_raft._server.sessions import Sessions
from streambus_raft.errors import EnvelopeError, EnvelopeVersionError

if TYPE_CHECKING:
    from streambus_raft._model.membership import Membership
    from streambus_raft._model.storage import LogReader
    from streambus_raft._server.state_machine import StateMachine
    from streambus_raft._types import Index, Term


class Replayed(NamedTuple):
    """The end of a replayed log. The greater ``(last_term, last_index)`` is more up to date."""

    last_term: Term
    last_index: Index
    membership: Membership
    """The last configuration in the log."""


def replay_log(log: LogReader, state_machine: StateMachine) -> Replayed:
    """Apply a stopped node's snapshot and all later entries to a new state machine.

    Entries beyond the node's commit index are applied too: a leader may have committed them
    without telling this node. Nothing is written.

    Raises:
        StorageError: the log cannot be read.
        StateMachineError: the state machine raised.
        EnvelopeVersionError: a newer version of this library wrote an entry.
    """
    replica, snapshot = Replica(state_machine), log.snapshot()
    index, term, membership = snapshot.index, snapshot.term, snapshot.membership
    if index:
        replica.restore(index, snapshot_chunks(log, snapshot))
    while index < log.last_index():
        for entry in log.entries(index + 1, log.last_index() + 1, READ_BYTES):
            index, term = entry.index, entry.term
            if entry.kind == EntryKind.MEMBERSHIP:
                membership = decode_membership(entry.data)
            elif entry.kind == EntryKind.COMMAND:
                try:
                    replica.apply(index, decode_envelope(entry.data))
                except EnvelopeVersionError:
                    raise
                except EnvelopeError:
                    continue  # running nodes skip it too
    return Replayed(term, index, membership)


def encode_snapshot(state: bytes) -> bytes:
    """Return a snapshot as ``RaftServer`` stores it, without client sessions.

    Args:
        state: The bytes that ``StateMachine.restore`` will get.
    """
    return sessions_prefix(Sessions()) + state
