"""How far a group is behind in a partition, for metrics and curves."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_broker.coordinators.ends import Ends
    from streambus_broker.coordinators.entries import ClaimValue


def lag_of(ends: Ends, claim: ClaimValue) -> int | None:
    """Count the records that are not done; None where the partition's end is not known."""
    end = ends.of(claim.topic, claim.partition)
    if end is None or claim.offset < 0:
        return None
    done = claim.offset + sum(stop - start for start, stop in claim.finished)
    return max(end - done, 0)
