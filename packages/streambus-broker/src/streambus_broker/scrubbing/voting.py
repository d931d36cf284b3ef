"""Decides which replica is correct when replicas differ in a range of a log. Pure.

Rules:
    1. The replica with more batches wins: corruption can lose committed records, but never adds
       any.
    2. With equal batch counts, the majority wins; the leader breaks a tie.
    3. In a compacted range, more batches prove nothing: a replica that has lost a key's last record
       keeps an older one. In such a range, the majority wins.
    4. If a compacted range has no majority once all replicas have voted, a follower copies the
       leader's version, provided that the leader has at least as many batches. Otherwise the
       follower keeps its own batches.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_protocol import ReplicaDigestResponse

UNDECIDED = -1
"""Returned when the correct replica cannot be determined, and the local copy may be wrong."""


def choose_repair_source(
    digests: Mapping[int, ReplicaDigestResponse],
    me: int,
    leader: int,
    *,
    cleaned: bool,
    replicas: int,
) -> int | None:
    """Choose the broker from which to copy a disputed log range; None keeps the local copy.

    The result is `UNDECIDED` if a compacted range has no majority and the leader's copy does not
    win (rule 4 of this module), unless the local copy has more batches.

    Args:
        digests: The digest of the range on each broker that could read it, including this broker.
            All have run the same compaction.
        me: This broker.
        leader: The partition's leader.
        cleaned: Whether the range has been compacted.
        replicas: How many replicas the partition has.
    """
    votes = Counter(each.digest for each in digests.values())
    local = digests[me]

    def rank(broker_id: int) -> tuple[int, int, bool, bool]:
        found = digests[broker_id]
        batches = 0 if cleaned else found.batches
        return batches, votes[found.digest], broker_id == leader, broker_id == me

    best = max(digests, key=rank)
    winner = digests[best]
    if not cleaned or votes[winner.digest] > votes[local.digest]:
        return None if winner.digest == local.digest else best
    if winner.digest == local.digest:
        rivals = (each for each in digests.values() if votes[each.digest] == votes[local.digest])
        return UNDECIDED if any(each.batches > local.batches for each in rivals) else None
    if winner.batches < local.batches:
        return None
    return best if len(digests) == replicas else UNDECIDED
