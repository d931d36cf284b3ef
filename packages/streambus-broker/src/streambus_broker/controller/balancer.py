"""Spreading replicas and leaders evenly over the brokers, with as few moves as possible. Pure.

Replica counts are balanced first. While one broker hosts at least two more replicas than another,
one replica moves between them. Followers move before preferred leaders. Replicas of a partition
that are on different racks stay on different racks.

Preferred leaders are balanced next, by reordering replica lists, which copies no data. If the
overloaded and the underloaded broker share no suitable partition, leaderships are shifted through
intermediate brokers.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.placement import Load

PartitionKey = tuple[str, int]
"""A topic name and a partition number."""


def rebalance(
    loads: list[Load],
    assignments: Mapping[PartitionKey, tuple[int, ...]],
    *,
    leaders_only: bool = False,
) -> dict[PartitionKey, tuple[int, ...]]:
    """The partitions whose replicas, or the order of their replicas, should change.

    Args:
        loads: The load of each broker to balance. Other brokers keep their replicas.
        assignments: The replicas of each partition, the preferred leader first.
        leaders_only: Change only preferred leaders, without moving replicas.
    """
    planned = dict(assignments)
    racks = {load.broker_id: load.site for load in loads}
    if not leaders_only:
        while _move_replica(planned, racks):
            pass
    while _move_leadership(planned, racks):
        pass
    return {partition: now for partition, now in planned.items() if now != assignments[partition]}


def _move_replica(
    planned: dict[PartitionKey, tuple[int, ...]], racks: Mapping[int, str | int]
) -> bool:
    """Move one replica to a broker with fewer replicas, if the move improves the balance."""
    counts = dict.fromkeys(racks, 0)
    for replicas in planned.values():
        for each in replicas:
            if each in counts:
                counts[each] += 1
    ordered = sorted(racks, key=lambda each: (counts[each], each))
    for source in reversed(ordered):
        held = sorted(
            (partition for partition, replicas in planned.items() if source in replicas),
            key=lambda partition: (planned[partition][0] == source, partition),
        )
        for target in ordered:
            if counts[source] - counts[target] < 2:
                break
            for partition in held:
                replicas = planned[partition]
                if target not in replicas and _keeps_racks(replicas, source, target, racks):
                    planned[partition] = tuple(
                        target if each == source else each for each in replicas
                    )
                    return True
    return False


def _keeps_racks(
    replicas: tuple[int, ...], removed: int, added: int, racks: Mapping[int, str | int]
) -> bool:
    before = {racks.get(each, each) for each in replicas}
    after = {racks.get(added if each == removed else each, each) for each in replicas}
    return len(after) >= len(before)


def _move_leadership(
    planned: dict[PartitionKey, tuple[int, ...]], racks: Mapping[int, str | int]
) -> bool:
    """Shift one preferred leadership from a broker with too many to a broker with too few.

    If necessary, leaderships are passed along the shortest chain of brokers that share partitions.
    """
    counts = dict.fromkeys(racks, 0)
    led: dict[int, list[PartitionKey]] = {each: [] for each in racks}
    for partition, replicas in planned.items():
        if replicas[0] in counts:
            counts[replicas[0]] += 1
            led[replicas[0]].append(partition)
    for source in sorted(racks, key=lambda each: (-counts[each], each)):
        reached_via: dict[int, PartitionKey] = {}
        seen, queue = {source}, deque([source])
        while queue:
            broker = queue.popleft()
            if counts[source] - counts[broker] >= 2:
                while broker != source:
                    partition = reached_via[broker]
                    leader, *rest = planned[partition]
                    rest[rest.index(broker)] = leader
                    planned[partition] = (broker, *rest)
                    broker = leader
                return True
            for partition in led[broker]:
                for each in planned[partition][1:]:
                    if each in racks and each not in seen:
                        seen.add(each)
                        reached_via[each] = partition
                        queue.append(each)
    return False
