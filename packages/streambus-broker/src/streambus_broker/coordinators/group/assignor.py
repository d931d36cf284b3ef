"""The partition assignor: a function of members, partitions, racks and current owners.

The assignment is balanced: no member has two or more partitions more than a member to which it
could pass a partition, directly or through other members. It is also sticky: a partition moves only
to improve the balance. The number of balancing steps is limited. If the limit is reached, all
partitions are still assigned, but possibly less evenly.
"""

from __future__ import annotations

import heapq
from collections import Counter
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

BALANCE_ROUNDS_MAX = 2000
"""The maximum number of balancing searches; each visits a member at most once."""


class AssignablePartition(NamedTuple):
    """A partition to assign, and the racks of its replicas."""

    partition_id: int
    topic: str
    partition: int
    racks: tuple[str, ...] = ()


class MemberSpec(NamedTuple):
    """A group member as input to the assignor.

    If ``takes_more`` is false, the member is assigned no additional partitions.
    """

    topics: frozenset[str]
    rack: str | None = None
    takes_more: bool = True


def assign(
    specs: Mapping[str, MemberSpec],
    partitions: Sequence[AssignablePartition],
    owners: Mapping[int, str],
) -> dict[int, str]:
    """Assign every subscribed partition to a member.

    Args:
        specs: The members, by id.
        partitions: The partitions of all subscribed topics.
        owners: The current owners, by partition id; may name members that have left.

    Returns:
        A mapping from each partition id to the id of its assigned member.

    Cost: O(partitions x log members) if all members subscribe to the same topics.
    """
    return _AssignmentBuilder(specs, partitions, owners).build()


def assign_ranges(
    specs: Mapping[str, MemberSpec], partitions: Sequence[AssignablePartition]
) -> dict[int, str]:
    """Range assignor: give a member the same partition numbers of each topic, for joins.

    Topics with the same partition count and the same subscribers are divided identically. If the
    partitions do not divide evenly, the first members get one extra partition of every topic.

    Args:
        specs: The members, by id.
        partitions: The partitions of all subscribed topics.

    Returns:
        A mapping from each partition id to the id of its assigned member.
    """
    by_topic: dict[str, list[AssignablePartition]] = {}
    for partition in partitions:
        by_topic.setdefault(partition.topic, []).append(partition)
    target = {}
    for topic, topic_partitions in by_topic.items():
        recipients = [member for member in sorted(specs) if topic in specs[member].topics]
        topic_partitions.sort(key=lambda partition: partition.partition)
        for index, partition in enumerate(topic_partitions):
            share, surplus = divmod(len(topic_partitions), len(recipients))
            bigger = surplus * (share + 1)
            recipient = (
                index // (share + 1) if index < bigger else surplus + (index - bigger) // share
            )
            target[partition.partition_id] = recipients[recipient]
    return target


class _AssignmentBuilder:
    """An assignment under construction."""

    def __init__(
        self,
        specs: Mapping[str, MemberSpec],
        partitions: Sequence[AssignablePartition],
        owners: Mapping[int, str],
    ) -> None:
        self.readers = specs
        self.owners = owners
        self.partitions = partitions
        self.subscribers: dict[str, list[str]] = {}
        for member in sorted(specs):
            if specs[member].takes_more:
                for topic in specs[member].topics:
                    self.subscribers.setdefault(topic, []).append(member)
        # Each member's partitions by topic: the kept ones first, then the gained ones.
        self.held: dict[str, dict[str, list[AssignablePartition]]] = {
            member: {} for member in specs
        }
        self.loads = dict.fromkeys(sorted(specs), 0)

    def build(self) -> dict[int, str]:
        """Keep owned partitions, assign the free ones, then balance the result."""
        if not self.readers:
            return {}
        share = -(-len(self.partitions) // len(self.readers))
        self._assign_free(self._retain_owned(self._quotas(share)), share)
        self._balance()
        return {
            partition.partition_id: member
            for member, by_topic in self.held.items()
            for topic_partitions in by_topic.values()
            for partition in topic_partitions
        }

    def _quotas(self, share: int) -> dict[str, int]:
        """Return how many partitions each member may keep.

        If all members subscribe to the same topics and accept more partitions, each gets an even
        share. The remainder of that division goes to the members that have the most partitions
        already. In all other cases, a member may keep all its partitions.
        """
        first, *others = self.readers.values()
        if not first.takes_more or any(other[::2] != first[::2] for other in others):
            return dict.fromkeys(self.readers, len(self.partitions))
        counts = Counter(self.owners.values())
        surplus = len(self.partitions) - (share - 1) * len(self.readers)
        by_count = sorted(self.readers, key=lambda member: (-counts[member], member))
        return {member: share - (index >= surplus) for index, member in enumerate(by_count)}

    def _retain_owned(self, quotas: dict[str, int]) -> list[AssignablePartition]:
        """Let each owner keep partitions up to its quota; return those left unassigned."""
        free = []
        for partition in self.partitions:
            owner = self.owners.get(partition.partition_id)
            spec = None if owner is None else self.readers.get(owner)
            if owner is None or spec is None or partition.topic not in spec.topics:
                free.append(partition)
            elif self.loads[owner] < quotas[owner]:
                self._add(owner, partition)
            else:
                free.append(partition)
        return free

    def _assign_free(self, free: Iterable[AssignablePartition], share: int) -> None:
        """Assign each unowned partition to the least loaded member.

        A member in the rack of one of the partition's replicas is preferred, if balance allows.
        """
        heaps: dict[tuple[str, str | None], list[tuple[int, str]]] = {}
        for topic, members in self.subscribers.items():
            heaps[topic, None] = [(self.loads[member], member) for member in members]
            for load, member in heaps[topic, None]:
                rack = self.readers[member].rack
                if rack is not None:
                    heaps.setdefault((topic, rack), []).append((load, member))
        for heap in heaps.values():
            heapq.heapify(heap)
        for partition in free:
            owner = self.owners.get(partition.partition_id)
            least_loaded = self._least_loaded(heaps.get((partition.topic, None)))
            if least_loaded is None:  # all subscribers are full: keep the current owner, if any
                spec = None if owner is None else self.readers.get(owner)
                if owner is not None and spec is not None and partition.topic in spec.topics:
                    self._add(owner, partition)
                continue
            rack_local = [
                self._least_loaded(heaps.get((partition.topic, rack))) for rack in partition.racks
            ]
            fair = [each for each in rack_local if each is not None and each[0] < share]
            load, member = min(fair, default=least_loaded)
            if owner in self.subscribers[partition.topic] and self.loads[owner] <= load:
                member = owner
            self._add(member, partition)

    def _least_loaded(self, heap: list[tuple[int, str]] | None) -> tuple[int, str] | None:
        """Find the member with the fewest partitions, refreshing outdated counts in the heap."""
        while heap:
            load, member = heap[0]
            if load == self.loads[member]:
                return heap[0]
            heapq.heapreplace(heap, (self.loads[member], member))
        return None

    def _balance(self) -> None:
        """Move partitions from the most to the least loaded members.

        If a direct move is impossible, partitions move through a chain of members.
        """
        for _ in range(BALANCE_ROUNDS_MAX):
            lightest = min(self.loads.values())
            heavy = sorted(self.loads, key=self.loads.__getitem__, reverse=True)
            for member in heavy:
                if self.loads[member] < lightest + 2:
                    return
                if self._shed_partition(member):
                    break
            else:
                return

    def _shed_partition(self, heavy: str) -> bool:
        """Reduce the load of the member ``heavy``; return whether that was possible.

        Partitions move along the shortest chain of members that ends at a member with at least two
        partitions fewer.
        """
        came_from: dict[str, tuple[str, str]] = {}
        searched: set[str] = set()
        frontier = [heavy]
        while frontier:
            next_frontier = []
            for member in frontier:
                for topic, topic_partitions in self.held[member].items():
                    if not topic_partitions or topic in searched:
                        continue
                    searched.add(topic)
                    for recipient in self.subscribers.get(topic, ()):
                        if recipient != heavy and recipient not in came_from:
                            came_from[recipient] = (member, topic)
                            next_frontier.append(recipient)
            lightest = min(next_frontier, key=self.loads.__getitem__, default=heavy)
            if self.loads[lightest] <= self.loads[heavy] - 2:
                self._move_along_chain(heavy, lightest, came_from)
                return True
            frontier = next_frontier
        return False

    def _move_along_chain(
        self, heavy: str, light: str, came_from: dict[str, tuple[str, str]]
    ) -> None:
        """Shift load from the member ``heavy`` to ``light``, along a chain of members.

        Each member passes one partition to the next. If there is no member in between, half of the
        surplus moves at once.

        A member gives up newly gained partitions before its earlier partitions.
        """
        recipient, count = light, 1
        donor, topic = came_from[light]
        if donor == heavy:
            surplus = (self.loads[heavy] - self.loads[light]) // 2
            count = min(surplus, len(self.held[heavy][topic]))
        while recipient != heavy:
            donor, topic = came_from[recipient]
            for _ in range(count):
                self._add(recipient, self.held[donor][topic].pop())
            self.loads[donor] -= count
            recipient = donor

    def _add(self, member: str, partition: AssignablePartition) -> None:
        self.held[member].setdefault(partition.topic, []).append(partition)
        self.loads[member] += 1
