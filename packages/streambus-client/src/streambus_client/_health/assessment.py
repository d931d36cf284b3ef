"""Assesses the health of a cluster from gathered facts. Pure.

Rules:
    1. A broker is considered available only if it has responded, or if a broker with a lease is
       connected to it. The metadata alone may be stale: without a quorum, no broker is fenced.
    2. Each answer, such as ``can_write`` or ``can_lose_rack``, is false exactly when a finding
       rules that capability out. So every negative result comes with a remedy.
    3. A lack of redundancy is a warning, because it may be intended. Its cause, such as a broker
       that is down, can still be reported as a problem.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from streambus_client._addresses import Address
from streambus_client._admin.cluster import PartitionTrouble
from streambus_client._descriptions import BrokerHealth, ClientLoad, ComponentStatus
from streambus_client._health.codes import (
    KINDS,
    LOSE_BROKER,
    LOSE_RACK,
    READ,
    WRITE,
    describe,
    name_brokers,
    with_full_disk_remedies,
    without_quorum,
)
from streambus_client._health.domains import DomainCheck
from streambus_client._health.report import ClusterHealth
from streambus_client._types import TopicPartition
from streambus_protocol import (
    COORDINATION_TOPIC,
    BrokerCondition,
    BrokerStatusResponse,
    HealthResponse,
    replication_problem,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from streambus_client._health.report import ClusterFacts, HealthProblem
    from streambus_protocol import PartitionName, PartitionPlacement

    _Statuses = Mapping[int, BrokerStatusResponse]

_RANKS = {code: rank for rank, code in enumerate(KINDS)}
_COMPONENT_CODES = {
    "storage": "storage_failed",
    "records": "records_damaged",
    "transactions": "markers_overdue",
    "backup": "backup_failing",
    "links": "link_failing",
}
_EXPLAINED_COMPONENTS = {
    "disk_full": ("storage", "cluster"),
    "directory_vanished": ("storage", "cluster"),
    "certificate_expiring": ("security",),
    "certificate_rejected": ("security",),
}
"""Maps a broker condition to the components whose failures it explains.

While the condition is reported, the less specific findings for these components are omitted.
"""
_CLUSTER_WIDE_CODES = ("second_cluster", "no_quorum", "no_controller", "link_failing")


class _Availability(NamedTuple):
    """The brokers that can serve reads, and the subset that can also accept writes."""

    serving: set[int]
    writing: set[int]


def assess_cluster(facts: ClusterFacts) -> ClusterHealth:
    """Decide whether clients can write and read, and whether one host or rack may fail.

    ``Admin.cluster_health`` gathers the facts and calls this function.

    Cost: linear in the number of partitions.
    """
    statuses = {node: as_status(each) for node, each in sorted(facts.statuses.items())}
    available = _available_brokers(facts, statuses)
    domains = DomainCheck(facts.layout)
    partition_findings, problems = _check_partitions(facts, statuses, available, domains)
    found = [
        *_check_quorum(facts, statuses, available, domains),
        *_check_addresses(facts, statuses),
        *_check_links(facts),
        *partition_findings,
    ]
    for node, status in statuses.items():
        found += _check_broker(facts, node, status)
    found = with_full_disk_remedies(found)
    if facts.topics is not None:
        found = [
            each
            for each in found
            if each.partitions or each.code in _CLUSTER_WIDE_CODES or KINDS[each.code].is_warning
        ]
    if any(each.code == "no_quorum" for each in found):
        found = [without_quorum(each) for each in found]
    found.sort(key=lambda each: _RANKS[each.code])
    prevented = {what for each in found for what in each.prevents}
    keys = {node: each.has_ca_key for node, each in statuses.items() if each.has_ca_key is not None}
    return ClusterHealth(
        can_write=WRITE not in prevented,
        can_read=READ not in prevented,
        can_lose_broker=prevented.isdisjoint((WRITE, READ, LOSE_BROKER)),
        problems=tuple(each for each in found if not KINDS[each.code].is_warning),
        warnings=tuple(each for each in found if KINDS[each.code].is_warning),
        brokers=tuple(sorted(_components(facts, statuses), key=lambda each: each.node_id)),
        troubles=tuple(sorted(problems, key=lambda each: (each.topic, each.partition))),
        partition_count=sum(
            len(_filter_partitions(facts, e.partitions)) for e in facts.layout.placements
        ),
        ca_key_holders=tuple(node for node in keys if keys[node]) if keys else None,
        can_lose_rack=(
            prevented.isdisjoint((WRITE, READ, LOSE_BROKER, LOSE_RACK))
            if domains.has_racks
            else None
        ),
    )


def as_status(response: BrokerStatusResponse | HealthResponse) -> BrokerStatusResponse:
    """Derive a status from component health if the broker sent only a ``HealthResponse``."""
    if not isinstance(response, HealthResponse):
        return response
    failed = _failed_components(response)
    # A broker with failed storage also fails the component "cluster", but keeps its lease.
    has_lease = "network" not in failed and ("cluster" not in failed or "storage" in failed)
    conditions = tuple(
        BrokerCondition("certificate_expiring", each.reason, (), -1)
        for each in response.components
        if each.name == "security" and each.reason and "certificate" in each.reason
    )
    return BrokerStatusResponse(response, has_lease, None, conditions, None)


def _failed_components(health: HealthResponse) -> set[str]:
    return {each.name for each in health.components if each.status == "failed"}


def _available_brokers(facts: ClusterFacts, statuses: _Statuses) -> _Availability:
    available = _Availability(set(), set())
    for member in facts.layout.members:
        status = statuses.get(member.broker_id)
        if status is not None and status.has_lease and member.state != "fenced":
            available.serving.add(member.broker_id)
            if member.state != "read_only" and "storage" not in _failed_components(status.health):
                available.writing.add(member.broker_id)
        elif status is None and member.broker_id in facts.unreachable:
            available.serving.add(member.broker_id)
            if member.state != "read_only":
                available.writing.add(member.broker_id)
    return available


def _filter_partitions(facts: ClusterFacts, names: Iterable[PartitionName]) -> list[PartitionName]:
    return [each for each in names if facts.topics is None or each.topic in facts.topics]


def _can_vote(node: int, status: BrokerStatusResponse) -> bool:
    """Whether a voter counts towards the quorum, according to its own status."""
    voters = status.layout.voters if status.layout is not None else ()
    is_demoted = bool(voters) and node not in voters
    return not is_demoted and all(each.code != "voter_replaced" for each in status.conditions)


def _check_quorum(
    facts: ClusterFacts, statuses: _Statuses, able: _Availability, domains: DomainCheck
) -> Iterator[HealthProblem]:
    layout, voters = facts.layout, set(facts.layout.voters)
    majority, missing = len(voters) // 2 + 1, voters.difference(statuses, facts.unreachable)
    is_single = domains.is_single_host and len(voters) == 1
    working = {n for n in voters & able.serving if n not in statuses or _can_vote(n, statuses[n])}
    if voters and len(voters - missing) < majority:
        detail = f"it needs {majority} of {len(voters)} voters, and lacks {name_brokers(missing)}"
        yield describe("no_quorum", detail, missing)
    elif not able.serving or (layout.controller < 0 and not is_single):
        yield describe("no_controller")
    elif is_single and len(layout.members) == 1:
        yield describe("single_broker")
    elif domains.is_single_host and len(layout.members) > 1:
        yield describe("single_host")
    elif voters and len(working) <= majority:
        detail = f"{len(working)} of {len(voters)} voter(s) work, and the quorum needs {majority}"
        yield describe("too_few_voters", detail, working)
    else:
        yield from domains.check_voters(working, majority)
    if facts.is_limited:
        yield describe("limited_view")
    else:
        yield from domains.check_racks()


def _check_addresses(facts: ClusterFacts, statuses: _Statuses) -> Iterator[HealthProblem]:
    """Report brokers that are down or unreachable, and addresses of another cluster."""
    conditions = (each for status in statuses.values() for each in status.conditions)
    foreign = {each.detail for each in conditions if each.code == "second_cluster"}
    for address in sorted(foreign.union(facts.foreign)):
        yield describe("second_cluster", address)
    for member in facts.layout.members:
        node, address = member.broker_id, str(Address(member.host, member.port))
        if node in facts.unreachable:
            led = (
                e for one in facts.layout.placements if one.leader == node for e in one.partitions
            )
            partitions = [TopicPartition(*each) for each in _filter_partitions(facts, led)]
            detail = f"{address}: {facts.silent.get(node, 'no response was received')}"
            yield describe("address_unreachable", detail, [node], partitions)
        elif member.state == "fenced" or node not in statuses:
            reason = facts.silent.get(node, "it runs, but the controller has fenced it")
            if member.state == "fenced" and node not in statuses:
                reason = "no response was received"
            yield describe("broker_down", f"{address} is down: {reason}", [node])


def _check_links(facts: ClusterFacts) -> Iterator[HealthProblem]:
    if facts.links is None:
        yield describe("link_failing", "the brokers did not report the state of links in time")
    for link in facts.links or ():
        copies = [e for e in link.copies if facts.topics is None or e.topic in facts.topics]
        if link.problem and (copies or facts.topics is None):
            yield describe("link_failing", f"link {link.name!r}: {link.problem}")
        for each in copies:
            if each.problem:
                detail = f"link {link.name!r}: topic {each.topic!r}: {each.problem}"
                yield describe("link_failing", detail)


def _check_broker(
    facts: ClusterFacts, node: int, status: BrokerStatusResponse
) -> Iterator[HealthProblem]:
    """The findings that a broker reports about itself and the partitions that it leads."""
    explained = {"partitions"}
    if facts.topics is not None or any(_check_links(facts)):
        explained.add("links")
    for condition in status.conditions:
        code, detail, names, peer = condition
        if condition.is_about_queue and not detail and facts.topics is not None:
            continue  # another user's queue is not a problem of the topic
        explained.update(_EXPLAINED_COMPONENTS.get(code, ()))
        partitions = [TopicPartition(*each) for each in _filter_partitions(facts, names)]
        is_covered = code == "second_cluster" or (peer >= 0 and peer not in facts.statuses)
        if code not in KINDS:  # from a later release
            yield describe("broker_degraded", f"{code}: {detail}", [node])
        elif not is_covered and (partitions or not names):
            yield describe(code, detail, [node], partitions)
    if not status.health.live:
        yield describe("broker_not_ready", "its event loop has stalled", [node])
    for name, state, reason in status.health.components:
        if state == "ok" or name in explained:
            continue
        detail = reason or f"the component {name} reports {state}"
        if name in _COMPONENT_CODES:
            yield describe(_COMPONENT_CODES[name], detail, [node])
        elif state == "failed":
            yield describe("broker_not_ready", detail, [node])
        else:
            yield describe("broker_degraded", f"{name.replace('_', ' ')}: {detail}", [node])


def _check_partitions(
    facts: ClusterFacts, statuses: _Statuses, able: _Availability, domains: DomainCheck
) -> tuple[list[HealthProblem], list[PartitionTrouble]]:
    """Assess all partitions; merge those with the same problem and cause into one finding."""
    # Coordinators may still write when free disk space is below the minimum.
    responding = able.serving & statuses.keys()
    full = {n for n in responding if any(e.code == "disk_full" for e in statuses[n].conditions)}
    coordinating = able._replace(writing=able.writing | full)
    grouped: dict[tuple[str, frozenset[int]], list[TopicPartition]] = defaultdict(list)
    problems = []
    for placement in facts.layout.placements:
        names = _filter_partitions(facts, placement.partitions)
        for is_internal, brokers in ((False, able), (True, coordinating)):
            own = [each for each in names if (each.topic == COORDINATION_TOPIC) == is_internal]
            findings = dict(_check_placement(placement, brokers)) if own else {}
            if is_internal and any(WRITE in KINDS[code].prevents for code in findings):
                findings["coordinator_unavailable"] = set()
            if domains.is_single_host:  # already covered by "single_broker" or "single_host"
                findings.pop("at_min_in_sync", None)
            elif own:
                in_sync = _in_sync(placement, brokers.writing)
                findings.update(domains.check_replicas(placement, in_sync))
            for code, nodes in findings.items():
                grouped[code, frozenset(nodes)] += (TopicPartition(*each) for each in own)
        problems += _failures(placement, names, able.serving)
    found = [describe(code, "", nodes, partitions) for (code, nodes), partitions in grouped.items()]
    return found, problems


def _check_placement(
    placement: PartitionPlacement, able: _Availability
) -> Iterator[tuple[str, set[int]]]:
    """Yield the problem codes for a set of replicas, each with the brokers that cause it."""
    leader, in_sync = placement.leader, _in_sync(placement, able.writing)
    problem = _replication(placement, in_sync)
    if problem == "offline":
        yield "partition_offline", set(placement.in_sync) - able.serving or set(placement.in_sync)
    elif leader not in able.serving:
        yield "leader_unavailable", {leader}
    elif leader not in able.writing:
        yield "leader_read_only", {leader}
    else:
        if problem is not None:
            yield problem, set(placement.replicas).difference(in_sync, placement.adding)
        if len(in_sync) == placement.min_in_sync:
            yield "at_min_in_sync", set()


def _in_sync(placement: PartitionPlacement, working: set[int]) -> tuple[int, ...]:
    return tuple(e for e in placement.in_sync if e in working and e not in placement.unproven)


def _replication(placement: PartitionPlacement, in_sync: tuple[int, ...]) -> str | None:
    return replication_problem(
        placement.leader,
        len(in_sync),
        placement.min_in_sync,
        len(placement.replicas) - len(placement.adding),
        is_moving=bool(placement.adding or placement.removing),
    )


def _failures(
    placement: PartitionPlacement, names: Iterable[PartitionName], serving: set[int]
) -> list[PartitionTrouble]:
    in_sync = _in_sync(placement, serving)
    problem = _replication(placement, in_sync)
    if problem is None:
        return []
    replicas = (placement.replicas, in_sync, placement.adding, placement.removing)
    return [PartitionTrouble(*each, problem, placement.leader, *replicas) for each in names]


def _components(facts: ClusterFacts, statuses: _Statuses) -> Iterator[BrokerHealth]:
    for node, status in statuses.items():
        health, load = status.health, status.load
        parts = tuple(ComponentStatus(e.name, e.status, e.reason or "") for e in health.components)
        clients = () if load is None else load.clients
        yield BrokerHealth(
            node, health.live, health.ready, health.uptime_ms, parts,
            release=health.release, commit=health.commit,
            saturation=None if load is None else load.saturation_per_mille / 1000,
            heaviest_clients=tuple(ClientLoad(*e[:3], e.time_per_mille / 1000) for e in clients),
        )  # fmt: skip
    for member in facts.layout.members:
        if member.broker_id not in statuses and member.state != "fenced":
            lost = ComponentStatus("connection", "failed", facts.silent.get(member.broker_id, ""))
            yield BrokerHealth(member.broker_id, False, False, 0, (lost,))
