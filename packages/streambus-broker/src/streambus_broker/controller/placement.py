"""Chooses the brokers for replicas: by the rule of `FailureDomains`, then by load. Pure.

Among the brokers that the rule allows, a live one is preferred, and then the least loaded. Ties are
broken by broker id, rotated by one for each partition, so that equal brokers take turns.

A rack that is down gets its share of a new partition, if the other replicas are enough to accept
writes. The partition then needs no repair when the rack returns.

Every broker repeats these choices when it applies the metadata log, so changing one needs a cluster
level.
"""

from __future__ import annotations

from collections import Counter
from itertools import cycle, islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence, Set

    from streambus_protocol import FailureDomains


class Placer:
    """Places replicas, and counts each choice towards the load of its broker.

    Args:
        domains: The failure domains of all brokers, including those that cannot be chosen.
        brokers: The brokers that may be chosen.
        live: The brokers that can lead and copy now.
        assignments: The replicas of every existing partition, preferred leader first.

    Attributes:
        replica_counts: The number of replicas on each broker that may be chosen.
    """

    def __init__(
        self,
        domains: FailureDomains,
        brokers: Iterable[int],
        live: Iterable[int],
        assignments: Iterable[Sequence[int]] = (),
    ) -> None:
        self.domains = domains
        self.brokers = frozenset(brokers)
        self.live = self.brokers.intersection(live)
        self._ranks = {each: rank for rank, each in enumerate(sorted(self.brokers))}
        self._leaders = dict.fromkeys(self._ranks, 0)
        self.replica_counts = dict.fromkeys(self._ranks, 0)
        self._count(assignments)

    @property
    def factor_max(self) -> int:
        """The highest replication factor at which no two replicas share a host."""
        return self.domains.host_count(self.brokers)

    def place(
        self, count: int, factor: int, rotation: int = 0, min_in_sync: int = 1
    ) -> list[tuple[int, ...]]:
        """Choose the replicas of new partitions.

        Args:
            count: How many partitions.
            factor: The replication factor, from 1 to the number of brokers.
            rotation: The starting point of the rotation that breaks ties.
            min_in_sync: The live replicas that a write needs, if that is more than a majority.
        """
        placed: list[tuple[int, ...]] = []
        # Choices depend only on the differences between loads. Once these recur, so do the choices.
        seen: dict[object, int] = {}
        base, loads = min(self.brokers), (self._leaders, self.replica_counts)
        while (index := len(placed)) < count:
            if not index % len(self.brokers):
                key = tuple(each - load[base] for load in loads for each in load.values())
                if (first := seen.setdefault(key, index)) < index:
                    rest = list(islice(cycle(placed[first:]), count - index))
                    self._count(rest)
                    return placed + rest
            placed.append(self.extend((), factor, rotation + index, min_in_sync))
        return placed

    def extend(
        self, replicas: tuple[int, ...], factor: int, rotation: int = 0, min_in_sync: int = 1
    ) -> tuple[int, ...]:
        """Add replicas up to ``factor``; existing replicas stay. See `place` for the arguments."""
        live_min = max(factor // 2 + 1, min_in_sync)
        while len(replicas) < factor:
            allowed = self._allowed(replicas, needs_live=len(replicas) < live_min)
            replicas += (self._take(allowed, len(replicas), rotation),)
        return replicas

    def substitute(self, rest: tuple[int, ...], *preferred: int) -> int | None:
        """Choose a broker to join the replicas ``rest``: a preferred one, if the rule allows it."""
        allowed = self._allowed(rest, needs_live=True)
        return self._take(allowed & set(preferred) or allowed, len(rest), 0) if allowed else None

    def trim(
        self,
        replicas: tuple[int, ...],
        factor: int,
        leader: int,
        in_sync: Collection[int] = (),
        live: Collection[int] = (),
    ) -> tuple[int, ...]:
        """Shorten a replica list to ``factor`` replicas, but keep the leader.

        Dead replicas are removed first, even if they are in sync, because they would block every
        commit. Out-of-sync replicas are removed next, because the reassignment would wait for them.
        """
        ranks = {each: (each != leader, each not in live, each not in in_sync) for each in replicas}
        kept: list[int] = []
        for best in sorted(ranks.values())[:factor]:
            equal = {each for each in replicas if ranks[each] == best}
            kept.append(min(self._worth_keeping(kept, equal), key=replicas.index))
        return tuple(each for each in replicas if each in kept)

    def spread(self, replicas: tuple[int, ...], leader: int) -> tuple[int, ...]:
        """Move as few replicas as the rule demands between live brokers, ``leader`` last."""
        load = self.replica_counts
        while True:
            movable = sorted(
                self.live.intersection(replicas), key=lambda e: (e == leader, -load[e])
            )
            swap = self.domains.find_swap(replicas, movable, self.live)
            if swap is None:
                return replicas
            source, target = swap[0], min(swap[1], key=load.__getitem__)
            load[source] -= 1
            load[target] += 1
            replicas = tuple(target if each == source else each for each in replicas)

    def _allowed(self, replicas: tuple[int, ...], *, needs_live: bool) -> Set[int]:
        best = self.domains.farthest(replicas, self.brokers)
        live = best & self.live
        if needs_live and not live:
            live = self.domains.farthest(replicas, self.domains.on_other_hosts(replicas, self.live))
        return live or best

    def _worth_keeping(self, kept: list[int], replicas: set[int]) -> set[int]:
        return self.domains.farthest(kept, replicas)

    def _take(self, allowed: Set[int], position: int, rotation: int) -> int:
        """Choose the least loaded broker for a position in a replica list."""
        replicas, ranks, size = self.replica_counts, self._ranks, len(self._ranks)
        first = replicas if position else self._leaders
        chosen = min(
            allowed, key=lambda e: (first[e], replicas[e], (ranks[e] - rotation - position) % size)
        )
        self._leaders[chosen] += not position
        replicas[chosen] += 1
        return chosen

    def _count(self, assignments: Iterable[Sequence[int]]) -> None:
        for replicas, count in Counter(map(tuple, assignments)).items():
            for position, broker_id in enumerate(replicas):
                if broker_id in self.brokers:
                    self.replica_counts[broker_id] += count
                    self._leaders[broker_id] += 0 if position else count


class Level6Placer(Placer):
    """The choices of releases up to cluster level 6, which their metadata logs depend on."""

    def substitute(self, rest: tuple[int, ...], *preferred: int) -> int | None:
        """Choose ``preferred`` in any rack, unless it is among the replicas ``rest``."""
        return super().substitute(rest, *preferred) if preferred[0] in rest else preferred[0]

    def _allowed(self, replicas: tuple[int, ...], *, needs_live: bool) -> Set[int]:
        del needs_live
        free = self.live.difference(replicas) or self.brokers.difference(replicas)
        used = (self.domains.racks[each] for each in replicas if each in self.brokers)
        return free.difference(*used) or free

    def _worth_keeping(self, kept: list[int], replicas: set[int]) -> set[int]:
        return replicas.difference(kept)
