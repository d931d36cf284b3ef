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

Where = tuple[str, int]
"""A topic name and a partition number."""


def rebalance(
    loads: list[Load], assignments: Mapping[Where, tuple[int, ...]], *, leaders_only: bool = False
) -> dict[Where, tuple[int, ...]]:
    """The partitions whose replicas, or the order of their replicas, should change.

    Args:
        loads: The load of each broker to balance. Other brokers keep their replicas.
        assignments: The replicas of each partition, the preferred leader first.
        leaders_only: Change only preferred leaders, without moving replicas.
    """
    planned = dict(assignments)
    sites = {load.broker_id: load.site for load in loads}
    if not leaders_only:
        while _move_one(planned, sites):
            pass
    while _hand_on_one(planned, sites):
        pass
    return {where: now for where, now in planned.items() if now != assignments[where]}


def _move_one(planned: dict[Where, tuple[int, ...]], sites: Mapping[int, str | int]) -> bool:
    """Move one replica to a broker with fewer replicas, if the move improves the balance."""
    counts = dict.fromkeys(sites, 0)
    for replicas in planned.values():
        for each in replicas:
            if each in counts:
                counts[each] += 1
    ordered = sorted(sites, key=lambda each: (counts[each], each))
    for full in reversed(ordered):
        held = sorted(
            (where for where, replicas in planned.items() if full in replicas),
            key=lambda where: (planned[where][0] == full, where),
        )
        for spare in ordered:
            if counts[full] - counts[spare] < 2:
                break
            for where in held:
                replicas = planned[where]
                if spare not in replicas and _keeps_racks(replicas, full, spare, sites):
                    planned[where] = tuple(spare if each == full else each for each in replicas)
                    return True
    return False


def _keeps_racks(
    replicas: tuple[int, ...], leaves: int, comes: int, sites: Mapping[int, str | int]
) -> bool:
    before = {sites.get(each, each) for each in replicas}
    after = {sites.get(comes if each == leaves else each, each) for each in replicas}
    return len(after) >= len(before)


def _hand_on_one(planned: dict[Where, tuple[int, ...]], sites: Mapping[int, str | int]) -> bool:
    """Shift one preferred leadership from a broker with too many to a broker with too few.

    If necessary, leaderships are passed along the shortest chain of brokers that share partitions.
    """
    counts = dict.fromkeys(sites, 0)
    led: dict[int, list[Where]] = {each: [] for each in sites}
    for where, replicas in planned.items():
        if replicas[0] in counts:
            counts[replicas[0]] += 1
            led[replicas[0]].append(where)
    for full in sorted(sites, key=lambda each: (-counts[each], each)):
        came_by: dict[int, Where] = {}
        seen, queue = {full}, deque([full])
        while queue:
            broker = queue.popleft()
            if counts[full] - counts[broker] >= 2:
                while broker != full:
                    where = came_by[broker]
                    leader, *rest = planned[where]
                    rest[rest.index(broker)] = leader
                    planned[where] = (broker, *rest)
                    broker = leader
                return True
            for where in led[broker]:
                for each in planned[where][1:]:
                    if each in sites and each not in seen:
                        seen.add(each)
                        came_by[each] = where
                        queue.append(each)
    return False
