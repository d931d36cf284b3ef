"""The placement rule, for the replicas of a partition and for the metadata voters. Pure.

A rack contains hosts, and a host contains brokers. A broker without a host id is a host of its own,
and a host without a rack is a rack of its own.

The rule: as few pairs of members as possible share a host; subject to that, as few as possible
share a rack. Because domains nest, adding the `farthest` broker one at a time gives an optimal set,
and a set that no single swap improves is optimal.

The controller places by this rule, and the health check reports deviations from it. Brokers apply
`farthest` when they replay the metadata log, so a change of its results needs a cluster level.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterable, Mapping, Set


class _Domains(dict[int, frozenset[int]]):
    """Maps a broker to all brokers of its domain. An unknown broker is alone in its domain."""

    def __init__(self, names: Mapping[int, Hashable]) -> None:
        groups: dict[Hashable, list[int]] = {}
        for broker_id, name in names.items():
            groups.setdefault(name, []).append(broker_id)
        for group in groups.values():
            self.update(dict.fromkeys(group, frozenset(group)))

    def __missing__(self, broker_id: int) -> frozenset[int]:
        return frozenset((broker_id,))


class FailureDomains:
    """The brokers that fail together.

    Args:
        brokers: The id, rack and host id of every broker, alive or not.

    Attributes:
        hosts: For each broker, all brokers of its host.
        racks: For each broker, all brokers of its rack.
    """

    def __init__(self, brokers: Iterable[tuple[int, str | None, str | None]] = ()) -> None:
        rows = [(each, rack, host or each) for each, rack, host in brokers]
        self.hosts: Mapping[int, frozenset[int]] = _Domains({e: host for e, _, host in rows})
        self.racks: Mapping[int, frozenset[int]] = _Domains(
            {each: rack or (host,) for each, rack, host in rows}
        )

    def host_count(self, brokers: Iterable[int]) -> int:
        """The number of hosts on which these brokers run."""
        return len({self.hosts[each] for each in brokers})

    def on_other_hosts(self, members: Iterable[int], candidates: Iterable[int]) -> set[int]:
        """The candidates that share no host with a member."""
        return set(candidates).difference(*(self.hosts[each] for each in members))

    def farthest(self, members: Collection[int], candidates: Set[int]) -> set[int]:
        """The candidates that the rule allows as the next member; empty if all are members."""
        best = set(candidates).difference(members)
        for domains in (self.hosts, self.racks):
            used = [domains[each] for each in members]
            if unused := best.difference(*used):
                best = unused
            elif best:
                least = min(used.count(each) for each in used if not best.isdisjoint(each))
                best.difference_update(*(each for each in used if used.count(each) > least))
        return best

    def find_swap(
        self, members: Collection[int], movable: Iterable[int], candidates: Set[int]
    ) -> tuple[int, set[int]] | None:
        """Find a member whose replacement would spread the members better.

        Args:
            members: The replicas of a partition, or the voters.
            movable: The members that may leave, the preferred one first.
            candidates: The brokers that may become members.

        Returns:
            The member and its best replacements; None if no swap is an improvement.
        """
        present = set(members)
        shared = {each: self._shared(each, present - {each}) for each in movable}
        for leaving in sorted(shared, key=shared.__getitem__, reverse=True):
            if not any(shared[leaving]):
                break
            rest = present - {leaving}
            best = self.farthest(rest, candidates)
            if best and self._shared(next(iter(best)), rest) < shared[leaving]:
                return leaving, best
        return None

    def _shared(self, broker_id: int, others: Set[int]) -> tuple[int, int]:
        """How many of the other brokers are on a broker's host, and how many in its rack."""
        return len(self.hosts[broker_id] & others), len(self.racks[broker_id] & others)
