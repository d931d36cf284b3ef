"""Leaders and in-sync sets during a partial network partition. Pure.

Each broker reports the brokers that it cannot connect to. A follower opens the connection to its
leader, so only that direction matters.

- A leader that fewer than min_insync_replicas replicas reach cannot commit. It hands over to a
  proven in-sync replica that enough replicas reach. Without such a replica nothing changes, so
  leadership never alternates between brokers that cannot commit.
- Transactions and queues need routes between coordinators and leaders. So one end of each broken
  route hands over too, wherever another replica can commit.
- A follower that does not reach its leader leaves the in-sync set, as far as `election` allows.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from streambus_broker.controller import election
from streambus_broker.controller.state import MetadataDelta
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from streambus_broker.controller import commands as c
    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import ClusterState, PartitionRef

Route = tuple[int, int]
"""The broker that opens a connection, and the broker that accepts it."""


def hand_over(state: ClusterState, command: c.HandOver) -> MetadataDelta:
    """Apply this module's rules to every partition."""
    broken, electable, writable = set(command.broken), state.electable(), _writable(state)
    avoided = avoided_leaders(state, broken)
    targets = avoided | {target for _, target in broken}

    def change(placed: PartitionRef) -> PartitionRecord:
        record = placed.record
        if record.leader not in targets:
            return record
        minimum = state.min_in_sync(placed.topic, placed.number)
        viable = _viable_leaders(record, writable, broken, minimum)
        for allowed in (viable - avoided, viable):
            if record.leader in allowed:
                break
            candidates = election.Electable(*map(allowed.intersection, electable))
            if (leader := election.choose_leader(record, candidates)) != election.NO_LEADER:
                record = election.with_leader(record, leader)
                break
        else:
            return record
        cut_off = [each for each in record.in_sync if (each, record.leader) in broken]
        return election.remove_followers_from_isr(record, cut_off, minimum)

    return MetadataDelta(state.map_partitions(change))


def avoided_leaders(state: ClusterState, broken: Collection[Route]) -> set[int]:
    """A few brokers without which all live brokers reach each other: a greedy vertex cover."""
    avoided: set[int] = set()
    if COORDINATION_TOPIC in state.topics:
        routes = list(filter(state.live_brokers.issuperset, broken))
        while ends := Counter(end for each in routes if avoided.isdisjoint(each) for end in each):
            avoided.add(max(sorted(ends), key=ends.__getitem__))
    return avoided


def better_controller(
    state: ClusterState, controller: int, voters: Iterable[int], broken: Collection[Route]
) -> int | None:
    """Return a voter that reaches more brokers than the controller, if a partition needs them.

    A broker that is cut off from the controller is fenced, although it could replicate.
    """
    lost = {target for source, target in broken if source == controller}
    writable = _writable(state)
    for voter in voters:
        unreachable = {target for source, target in broken if source == voter}
        if not unreachable < lost or any(target == voter for _, target in broken):
            continue
        regained = writable | (lost - unreachable - state.live_brokers)
        for topic in state.topics.values():
            for number, record in enumerate(topic.partitions):
                now = len(writable.intersection(record.replicas))
                then = len(regained.intersection(record.replicas))
                if now < then and now < state.min_in_sync(topic, number) <= then:
                    return voter
    return None


def _writable(state: ClusterState) -> set[int]:
    return {each.broker_id for each in state.brokers.values() if each.is_isr_eligible}


def _viable_leaders(
    record: PartitionRecord, writable: set[int], broken: Collection[Route], min_in_sync: int
) -> set[int]:
    """The replicas that enough replicas reach for a commit, counting themselves."""
    replicas = writable.intersection(record.replicas)
    return {
        leader
        for leader in replicas
        if sum((each, leader) not in broken for each in replicas) >= min_in_sync
    }
