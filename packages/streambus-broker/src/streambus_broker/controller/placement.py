"""Replica placement: spread over racks first, then over brokers by load. Pure.

Every choice takes the least loaded broker. Ties are broken by broker id, rotated by one for each
partition, so that equal brokers take turns.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import cycle, islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence


@dataclass(slots=True, eq=False, repr=False)
class Load:
    """The load of one broker.

    Attributes:
        broker_id: The broker.
        rack: Its rack; brokers without a rack count as racks of their own.
        leaders: The number of partitions for which the broker is the preferred leader.
        replicas: The number of replicas that the broker hosts.
        able: Whether it is alive. A dead broker is chosen last, and never to lead.
    """

    broker_id: int
    rack: str | None
    able: bool = True
    leaders: int = 0
    replicas: int = 0

    @property
    def site(self) -> str | int:
        """The broker's failure domain. Two replicas of a partition should not share a domain."""
        return self.broker_id if self.rack is None else self.rack


def compute_loads(
    brokers: Iterable[tuple[int, str | None, bool]], assignments: Iterable[Sequence[int]]
) -> list[Load]:
    """Count each broker's replicas and preferred leaderships.

    Args:
        brokers: Id and rack of each broker that may be chosen, and whether it is alive.
        assignments: The replicas of every existing partition, preferred leader first.
    """
    ordered = sorted(brokers, key=lambda each: each[0])
    loads = {broker_id: Load(broker_id, rack, able) for broker_id, rack, able in ordered}
    _add(loads, assignments)
    return list(loads.values())


def _add(loads: dict[int, Load], assignments: Iterable[Sequence[int]]) -> None:
    for replicas, count in Counter(map(tuple, assignments)).items():
        for position, broker_id in enumerate(replicas):
            load = loads.get(broker_id)
            if load is not None:
                load.replicas += count
                load.leaders += 0 if position else count


def place_partitions(
    count: int, factor: int, loads: Sequence[Load], rotation: int = 0
) -> list[tuple[int, ...]]:
    """Choose the replicas of new partitions, and add them to ``loads``.

    Args:
        count: How many partitions.
        factor: The replication factor, from 1 to the number of brokers.
        loads: The brokers to choose from.
        rotation: The starting point of the rotation that breaks ties.
    """
    placed: list[tuple[int, ...]] = []
    # Choices depend only on the differences between loads. Once these recur, so do the choices.
    seen: dict[object, int] = {}
    while (index := len(placed)) < count:
        if not index % len(loads):
            base = loads[0]
            key = tuple((e.leaders - base.leaders, e.replicas - base.replicas) for e in loads)
            if (first := seen.setdefault(key, index)) < index:
                rest = list(islice(cycle(placed[first:]), count - index))
                _add({each.broker_id: each for each in loads}, rest)
                return placed + rest
        placed.append(add_replicas((), factor, loads, rotation + index))
    return placed


def add_replicas(
    replicas: tuple[int, ...], factor: int, loads: Sequence[Load], rotation: int = 0
) -> tuple[int, ...]:
    """Add replicas up to ``factor``; existing replicas stay."""
    by_id = {load.broker_id: load for load in loads}
    domains = {by_id[each].site for each in replicas if each in by_id}
    chosen = list(replicas)
    ranks = {load.broker_id: rank for rank, load in enumerate(loads)}
    size = len(loads)
    while len(chosen) < factor:
        first = not chosen
        free = [load for load in loads if load.broker_id not in chosen]
        load = min(
            free,
            key=lambda one: (
                not one.able,
                one.site in domains,
                one.leaders if first else one.replicas,
                one.replicas,
                (ranks[one.broker_id] - rotation - len(chosen)) % size,
            ),
        )
        load.leaders += first
        load.replicas += 1
        domains.add(load.site)
        chosen.append(load.broker_id)
    return tuple(chosen)


def trim_replicas(
    replicas: tuple[int, ...],
    factor: int,
    leader: int,
    in_sync: Collection[int] = (),
    live: Collection[int] = (),
) -> tuple[int, ...]:
    """Shorten a replica list to ``factor`` replicas, from the end, but keep the leader.

    Dead replicas are removed first, even if they are in sync, because they would block every
    commit. Out-of-sync replicas are removed next, because the reassignment would wait for them.
    """
    ranked = sorted(replicas, key=lambda one: (one != leader, one not in live, one not in in_sync))
    return tuple(each for each in replicas if each in ranked[:factor])
