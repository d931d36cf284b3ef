"""The election and commit state that survives a restart."""

from __future__ import annotations

from typing import NamedTuple

from streambus_raft._types import NO_NODE, Index, NodeId, Term


class HardState(NamedTuple):
    """The persisted term, vote and commit index.

    The term and vote must be durable before they are sent to another node.

    ``commit`` may lag behind the true commit index. However, it only ever covers entries that are
    already durable. So a log that ends before ``commit`` has lost acknowledged entries, and the
    node is quarantined (stops participating).
    """

    term: Term = Term(0)
    vote: NodeId = NO_NODE
    """The node that got this node's vote in ``term``; ``NO_NODE`` for none."""
    commit: Index = 0
