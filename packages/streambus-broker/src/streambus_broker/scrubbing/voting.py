"""Which replica is right, where replicas differ in a piece of a log. Pure.

Rules:
    1. More batches win: committed records are lost by damage, and never invented.
    2. Among equally many, the majority wins; then the leader.
    3. A compacted log loses batches rightly, each replica in its own time. So its leader never
       yields, and a follower yields to the leader unless another follower agrees with it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_protocol import ReplicaDigestResponse


def source_of(
    digests: Mapping[int, ReplicaDigestResponse], me: int, leader: int, *, compacted: bool
) -> int | None:
    """Choose the broker from which a replica copies the piece; None if it keeps its own.

    Args:
        digests: The piece on each broker that could read it, this one included.
        me: This broker.
        leader: The partition's leader.
        compacted: Whether compaction removes batches from the log.
    """
    votes = Counter(each.digest for each in digests.values())
    mine = digests[me].digest

    def rank(broker_id: int) -> tuple[int, int, bool, bool]:
        found = digests[broker_id]
        return found.batches, votes[found.digest], broker_id == leader, broker_id == me

    if compacted:
        best = leader if leader in digests and votes[mine] == 1 else me
    else:
        best = max(digests, key=rank)
    return None if digests[best].digest == mine else best
