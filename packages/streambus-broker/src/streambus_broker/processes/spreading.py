"""Spreads a host's replicas over its processes. Pure.

No replica leaves the host or changes its position in the replica list, so the placement rule and
the balance between hosts are unaffected. Each topic is spread by itself, and its preferred leaders
apart from its followers, because one topic often carries most of the load.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from streambus_broker.controller.balancer import PartitionKey


def spread(
    assignments: Mapping[PartitionKey, tuple[int, ...]],
    kept: Sequence[int],
    retiring: Collection[int],
) -> dict[PartitionKey, tuple[int, ...]]:
    """Return the new replicas of the partitions that should move.

    Args:
        assignments: The replicas of each partition, the preferred leader first. A partition that
            an operator has put on this host twice is left alone.
        kept: The host's brokers that stay.
        retiring: The host's brokers that give up all replicas.
    """
    local = {*kept, *retiring}
    groups: dict[tuple[bool, str], dict[PartitionKey, int]] = defaultdict(dict)
    for key, replicas in assignments.items():
        if len(here := local.intersection(replicas)) == 1:
            groups[replicas[0] not in here, key[0]][key] = min(here)
    totals, moves = Counter[int](), {}
    for _, holders in sorted(groups.items()):
        held = Counter(holders.values())
        share, extra = divmod(len(holders), len(kept))
        ranked = sorted((totals[each], -held[each], each) for each in kept)
        quota = Counter({each: share + (rank < extra) for rank, (*_, each) in enumerate(ranked)})
        totals += quota
        surplus, vacancies = held - quota, (quota - held).elements()
        for key, old in holders.items():
            if surplus[old]:
                surplus[old] -= 1
                new = next(vacancies)
                moves[key] = tuple(new if each == old else each for each in assignments[key])
    return moves
