"""Finds the hosts and racks whose loss would stop the quorum or a partition. Pure.

A domain is reported only if the loss of one broker would do no harm: `assessment` reports the rest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._health.codes import describe
from streambus_protocol import FailureDomains

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from streambus_client._health.report import HealthProblem
    from streambus_protocol import ClusterLayout, PartitionPlacement

_RACKS_MIN = 3
"""With fewer racks, one of them has at least half of the voters."""


class DomainCheck:
    """Checks voters and replicas against the hosts and racks of a cluster.

    Attributes:
        has_racks: Whether any broker has a rack.
        is_single_host: Whether all brokers run on one host.
    """

    def __init__(self, layout: ClusterLayout) -> None:
        members, hosts = layout.members, dict(layout.hosts)
        self._domains = FailureDomains(
            (e.broker_id, e.rack, hosts.get(e.broker_id)) for e in members
        )
        self._alive = {e.broker_id for e in members if e.state == "alive" and e.replaced_by < 0}
        self._without_rack = [each.broker_id for each in members if not each.rack]
        self._rack_count = len(set(self._domains.racks.values()))
        self._has_shared_domains = self._rack_count < len(members) or bool(hosts)
        self.has_racks = len(self._without_rack) < len(members)
        self.is_single_host = len(set(self._domains.hosts.values())) == 1

    def check_racks(self) -> Iterator[HealthProblem]:
        """Report racks over which no placement can be spread safely."""
        if self.has_racks and self._without_rack:
            yield describe("rack_missing", "", self._without_rack)
        elif self.has_racks and self._rack_count < _RACKS_MIN and not self.is_single_host:
            yield describe("too_few_racks", "one rack" if self._rack_count == 1 else "two racks")

    def check_voters(self, working: Collection[int], majority: int) -> Iterator[HealthProblem]:
        """Report a host or a rack without which the working voters have no majority."""
        if found := self._critical_domain(working, majority):
            level, brokers = found
            voters = brokers.intersection(working)
            yield describe(f"voters_share_{level}", "", voters)

    def check_replicas(
        self, placement: PartitionPlacement, in_sync: Collection[int]
    ) -> Iterator[tuple[str, set[int]]]:
        """Yield the problem code for a set of replicas, if any, with the brokers of the domain."""
        if not self._has_shared_domains:
            return
        replicas, alive = placement.replicas, self._alive
        is_moving = placement.adding or placement.removing
        if found := self._critical_domain(in_sync, placement.min_in_sync):
            yield f"replicas_share_{found[0]}", set(found[1])
        elif not is_moving and self._domains.find_swap(replicas, alive & set(replicas), alive):
            yield "replicas_misplaced", set()

    def _critical_domain(
        self, working: Collection[int], needed: int
    ) -> tuple[str, frozenset[int]] | None:
        levels = {"host": self._domains.hosts}
        if self._rack_count >= _RACKS_MIN:
            levels["rack"] = self._domains.racks
        spare = len(working) - needed
        for level, domains in levels.items():
            for each in sorted(working):
                if 0 < spare < len(domains[each].intersection(working)):
                    return level, domains[each]
        return None
