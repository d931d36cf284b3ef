"""Identities, terms, indexes, and their limits."""

from __future__ import annotations

from enum import IntEnum
from typing import NewType, Protocol, TypeAlias

NodeId = NewType("NodeId", int)
"""A member's id: 1 to ``NUMBER_MAX``. Never reuse a current member's id for another machine."""

Term = NewType("Term", int)
"""An election term: a period with at most one leader. Terms start at 1; an empty log has 0."""

Index: TypeAlias = int
"""A position in the log, from 1; 0 stands before the first entry.

An alias and not a ``NewType``, because every function of the core does arithmetic with indexes.
The required casts would obscure that arithmetic without catching any mistakes.
"""

NUMBER_MAX = 2**63 - 1
"""The largest valid node id, term, index or size: the signed 64-bit maximum."""

NO_NODE = NodeId(0)
"""A placeholder id: no vote was cast, or no leader is known."""


class Dice(Protocol):
    """A source of random numbers, such as ``random.Random``."""

    def randrange(self, start: int, stop: int, /) -> int:
        """Return a number from ``start`` to before ``stop``."""
        ...


class Role(IntEnum):
    """A node's current role."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    """The node runs a pre-vote without incrementing its term (thesis, section 9.6)."""
    CANDIDATE = 2
    LEADER = 3
