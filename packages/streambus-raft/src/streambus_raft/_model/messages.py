"""The messages between cores. Pure data; ``codec`` encodes them.

Every message begins with ``sender``, ``to`` and ``term``. The term is the sender's; in a
pre-vote it is the term that the candidate would enter. A network may lose, repeat, delay and
reorder messages, so each one is self-contained.

A leader has a numbered replication *session* with each member, and replies echo the number. A new
session begins when a node was removed and added again. Replies from an earlier session are ignored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from streambus_raft._model.entry import Entry
    from streambus_raft._model.storage import SnapshotMeta
    from streambus_raft._types import Index, NodeId, Term


class VoteRequest(NamedTuple):
    """A candidate's request for a vote; with ``pre_vote``, only a non-binding poll."""

    sender: NodeId
    to: NodeId
    term: Term
    last_index: Index
    last_term: Term
    pre_vote: bool
    transfer: bool
    """Whether the election is a leadership transfer, so voters may vote despite a live leader."""


class VoteReply(NamedTuple):
    """A voter's response. A granted vote was durable before this message was sent.

    ``term`` is the request's if the vote is granted, else the voter's own.
    """

    sender: NodeId
    to: NodeId
    term: Term
    pre_vote: bool
    granted: bool
    storage_id: int


class AppendRequest(NamedTuple):
    """Entries after ``prev_index``. An empty request probes whether the logs match there."""

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    prev_index: Index
    prev_term: Term
    commit: Index
    entries: list[Entry]


class AppendReply(NamedTuple):
    """A follower's response to an append.

    If the append was accepted, the follower's log is durable and matches the leader's up to
    ``index``. If ``rejected`` is set, the follower appended nothing, because its entry at ``index``
    (the request's ``prev_index``) is missing or has a different term. The logs may match at
    ``hint_index``, whose term is ``hint_term``.
    """

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    rejected: bool
    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose
    hint_index: Index
    hint_term: Term
    storage_id: int


class Heartbeat(NamedTuple):
    """The leader's periodic heartbeat.

    ``commit`` never exceeds the index that the follower has acknowledged, with the disk identified
    by ``storage_id``, in this replication session. So if the follower still has that disk but its
    log ends before ``commit``, it has lost entries.
    """

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    commit: Index
    round: int
    """The leader's round number. A response confirms leadership as of the round's start.
    Round 0 only carries ``commit``, and has no response.
    """
    storage_id: int
    """The follower's storage id; 0 if unknown."""


class HeartbeatReply(NamedTuple):
    """A member's response to a heartbeat."""

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    round: int
    storage_id: int


class SnapshotChunk(NamedTuple):
    """A chunk of a snapshot; only one is in flight at a time."""

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    meta: SnapshotMeta
    offset: int
    data: bytes


class SnapshotReply(NamedTuple):
    """How much of the snapshot at ``index`` is durable; ``done`` once it is installed."""

    sender: NodeId
    to: NodeId
    term: Term
    session: int
    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose
    offset: int
    done: bool
    storage_id: int


class TimeoutNow(NamedTuple):
    """Leadership transfer: the receiver must campaign immediately (thesis, section 3.10)."""

    sender: NodeId
    to: NodeId
    term: Term


class ReadRequest(NamedTuple):
    """A follower asks the leader for an index at which a read is linearizable."""

    sender: NodeId
    to: NodeId
    term: Term
    ticket: int


class ReadReply(NamedTuple):
    """The leader's response to a ``ReadRequest``.

    The follower may serve the read once it has applied ``index``. An index of 0 refuses the read.
    """

    sender: NodeId
    to: NodeId
    term: Term
    ticket: int
    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose


class Refusal(NamedTuple):
    """The sender is quarantined, and reports the reason."""

    sender: NodeId
    to: NodeId
    term: Term
    storage_id: int
    reason: str


Message: TypeAlias = (
    VoteRequest
    | VoteReply
    | AppendRequest
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | ReadRequest
    | ReadReply
    | Refusal
)
