"""The connection that serves each partition, and the move of deliveries to another. Pure.

The first fetch of a partition on a connection *claims* it, and names the deliveries that the
consumer still has. A delivery is *attached* while the claim that covers it is the partition's
latest. Only attached deliveries are acknowledged, because the offsets of the others may now belong
to different records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import QueueClaim, claim_checksum

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from streambus_client._queue.leader import Delivery, Exchange, Leader

Where = tuple[str, int]


class Claims:
    """The latest claim of each partition.

    Attributes:
        latest: The fetch that carried each claim, unless that has failed or become invalid.
    """

    def __init__(self) -> None:
        self.latest: dict[Where, Exchange] = {}

    def leader_of(self, where: Where) -> Leader | None:
        """The connection on which a partition was claimed."""
        claim = self.latest.get(where)
        return claim.leader if claim else None

    def is_attached(self, delivery: Delivery) -> bool:
        """Whether a delivery's connection knows its records."""
        return delivery.claim is self.latest.get(delivery.where)


def make_claims(
    partitions: Collection[Where], deliveries: Iterable[Delivery]
) -> list[tuple[QueueClaim, Delivery | None]]:
    """One claim for each delivery in the partitions, and an empty one for each other partition."""
    claims: list[tuple[QueueClaim, Delivery | None]] = []
    for each in deliveries:
        if each.where in partitions and (last := each.last) is not None:
            checksum = claim_checksum(last.timestamp_ms, last.key, last.value)
            claims.append((QueueClaim(*each.where, last.offset, checksum), each))
    covered = {claim[:2] for claim, _ in claims}
    return claims + [(QueueClaim(*at, -1, 0), None) for at in partitions if at not in covered]
