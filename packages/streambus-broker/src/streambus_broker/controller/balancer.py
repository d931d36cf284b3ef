"""Spreading replicas and leaders evenly over the brokers, with few moves. Pure.

1. Replicas that break the rule of `FailureDomains` move to other hosts and racks.
2. While one broker hosts at least two more replicas than another, one replica moves between them,
   unless more replicas would then share a host or a rack. Followers move before preferred leaders.
3. Preferred leaders are balanced by reordering replica lists, which copies no data. If the
   overloaded and the underloaded broker share no suitable partition, leaderships are shifted
   through intermediate brokers.

Sets of partitions are integers with one bit per partition. So finding a partition that may move
between two brokers takes a few bitwise operations instead of a scan.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import zip_longest
from typing import TYPE_CHECKING

from streambus_broker.controller.placement import Placer

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from streambus_protocol import FailureDomains

PartitionKey = tuple[str, int]
"""A topic name and a partition number."""


def rebalance(
    domains: FailureDomains,
    brokers: Collection[int],
    assignments: Mapping[PartitionKey, tuple[int, ...]],
    *,
    leaders_only: bool = False,
) -> dict[PartitionKey, tuple[int, ...]]:
    """The partitions whose replicas, or the order of their replicas, should change.

    Args:
        domains: The failure domains of all brokers.
        brokers: The brokers to balance. Other brokers keep their replicas.
        assignments: The replicas of each partition, the preferred leader first.
        leaders_only: Change only preferred leaders, without moving replicas.
    """
    rows = list(assignments.values())
    if not leaders_only:
        placer = Placer(domains, brokers, brokers, rows)
        rows = [placer.spread(each, each[0]) for each in rows]
    plan = _Plan(domains, brokers, rows)
    while not leaders_only and plan.balance_replicas():
        pass
    plan.balance_leaders()
    planned = zip(assignments, map(tuple, plan.rows), strict=True)
    return {partition: now for partition, now in planned if now != assignments[partition]}


class _Occupancy:
    """The partitions in one failure domain: set n has those with more than n replicas there."""

    def __init__(self) -> None:
        self._sets: list[int] = []

    def add(self, partitions: int) -> None:
        for index, present in enumerate(self._sets):
            self._sets[index] |= partitions
            partitions &= present
        if partitions:
            self._sets.append(partitions)

    def remove(self, partition: int) -> None:
        last = max(index for index, present in enumerate(self._sets) if present & partition)
        self._sets[last] ^= partition

    def exceeding(self, other: _Occupancy) -> int:
        """The partitions that have more replicas in this domain than in the other one."""
        found = 0
        for here, there in zip_longest(self._sets, other._sets, fillvalue=0):
            found |= here ^ (here & there)
        return found


class _Plan:
    """The planned replica lists, indexed by broker and by failure domain."""

    def __init__(
        self, domains: FailureDomains, brokers: Collection[int], rows: list[tuple[int, ...]]
    ) -> None:
        self.rows = [list(each) for each in rows]
        self._brokers = sorted(brokers)
        self._held = defaultdict(int, dict.fromkeys(brokers, 0))
        self._led: dict[int, int] = defaultdict(int)
        for index, replicas in enumerate(rows):
            self._led[replicas[0]] |= (partition := 1 << index)
            for each in replicas:
                self._held[each] |= partition
        self._domains: dict[int, list[_Occupancy]] = defaultdict(list)
        for level in (domains.hosts, domains.racks):
            occupancy: dict[frozenset[int], _Occupancy] = defaultdict(_Occupancy)
            for each, held in self._held.items():
                occupancy[level[each]].add(held)
                self._domains[each].append(occupancy[level[each]])

    def balance_replicas(self) -> bool:
        """Move replicas until each pair of brokers was even or blocked; return whether any did."""
        counts = {each: self._held[each].bit_count() for each in self._brokers}
        targets = {each: list(self._brokers) for each in self._brokers}
        has_moved = False
        while targets:
            source = max(reversed(targets), key=counts.__getitem__)
            target = min(targets[source], key=counts.__getitem__)
            if counts[source] - counts[target] < 2:
                del targets[source]
            elif self._move_replica(source, target):
                counts[source] -= 1
                counts[target] += 1
                has_moved = True
            else:
                targets[source].remove(target)
        return has_moved

    def _move_replica(self, source: int, target: int) -> bool:
        pairs = zip(self._domains[source], self._domains[target], strict=True)
        crossed = [(old, new) for old, new in pairs if old is not new]
        movable = self._held[source] & ~self._held[target]
        for old, new in crossed:
            movable &= old.exceeding(new)
        if not movable:
            return False
        partition, replicas = self._first(movable & ~self._led[source] or movable)
        for sets in (self._held, self._led) if replicas[0] == source else (self._held,):
            sets[source] ^= partition
            sets[target] ^= partition
        for old, new in crossed:
            old.remove(partition)
            new.add(partition)
        replicas[replicas.index(source)] = target
        return True

    def balance_leaders(self) -> None:
        """Shift preferred leaderships from brokers with too many to brokers with too few."""
        counts = {each: self._led[each].bit_count() for each in self._brokers}
        while counts:
            source = max(counts, key=counts.__getitem__)
            target, previous = self._find_chain(source, counts)
            if target is None:  # these brokers are even, and can pass leaderships to no others
                counts = {each: count for each, count in counts.items() if each not in previous}
                continue
            counts[source] -= 1
            counts[target] += 1
            while target != source:
                leader = previous[target]
                partition, replicas = self._first(self._led[leader] & self._held[target])
                replicas[replicas.index(target)] = leader
                replicas[0] = target
                self._led[leader] ^= partition
                self._led[target] ^= partition
                target = leader

    def _find_chain(self, source: int, counts: dict[int, int]) -> tuple[int | None, dict[int, int]]:
        """Search breadth first for a broker that leads at least two fewer partitions.

        Returns:
            That broker or None, and the predecessor of each broker that was reached.
        """
        ordered = sorted(counts, key=counts.__getitem__)
        previous, queue = {source: source}, [source]
        for leader in queue:
            led = self._led[leader]
            for each in ordered:
                if each not in previous and led & self._held[each]:
                    previous[each] = leader
                    if counts[source] - counts[each] >= 2:
                        return each, previous
                    queue.append(each)
        return None, previous

    def _first(self, partitions: int) -> tuple[int, list[int]]:
        """The bit and the replica list of the first partition of a set."""
        partition = partitions & -partitions
        return partition, self.rows[partition.bit_length() - 1]
