"""Describes a group's members and offsets, as DESCRIBE_GROUPS returns them."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_broker.coordinators.group.classic import assigned_partitions, classic_members
from streambus_broker.network.steps import collect_in_steps, sort_in_steps
from streambus_protocol import NO_OFFSET, GroupDescription, GroupMember, GroupPartition, OffsetRange

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.coordinators.entries import ClaimValue
    from streambus_broker.coordinators.shard import Group
    from streambus_broker.network.steps import Steps

UNCLAIMED = -1
"""The placeholder ownership epoch of a partition assigned only by Kafka's classic protocol."""


def describe_group(
    state: ClusterState, coordinator: Coordinator, group: Group, *, details: bool
) -> Steps[GroupDescription]:
    """Describe a group; its members and partitions are listed only with ``details``."""
    value = group.value
    is_classic = bool(group.classic)
    member_count = len(group.members) + len(classic_members(group))
    members: tuple[GroupMember, ...] = ()
    partitions: tuple[GroupPartition, ...] = ()
    if details:
        members = _members(coordinator, group)
        partitions = yield from _partitions(state, coordinator, group)
    return GroupDescription(
        error=0,
        detail=None,
        group=group.name,
        kind="" if value is None else value.kind,
        empty_since_ms=-1 if value is None or is_classic else value.emptied_ms,
        member_count=member_count,
        partition_count=len(partitions if details else coordinator.current_claims(group)),
        members=members,
        partitions=partitions,
    )


def describe_claim(
    claim: ClaimValue, member_id: str = "", *, moving: bool = False, paused: bool = False
) -> GroupPartition:
    """Describe a group's offset in one partition."""
    return GroupPartition(
        topic=claim.topic,
        partition=claim.partition,
        member_id=member_id,
        epoch=claim.epoch,
        offset=claim.offset,
        leader_epoch=claim.leader_epoch,
        finished_count=sum(stop - start for start, stop in claim.finished),
        committed_ms=claim.committed_ms,
        moving=moving,
        finished=tuple(map(OffsetRange._make, claim.finished)),
        paused=paused,
    )


def _members(coordinator: Coordinator, group: Group) -> tuple[GroupMember, ...]:
    present = coordinator.sessions(group.name).by_member
    now_s = coordinator.now_s()
    found = []
    for member_id, member in sorted(group.members.items()):
        session = present.get(member_id)
        busy_ms = 0 if session is None else session.busy_ms
        silent_ms = 0 if session is None else int((now_s - session.last_heartbeat_s) * 1000)
        if busy_ms:  # add the time since the member's last heartbeat
            busy_ms += silent_ms
        busy_at = () if session is None else session.busy_at
        found.append(GroupMember(member_id, *member[:5], busy_ms, silent_ms, busy_at))
    for one in classic_members(group):
        topics = tuple(sorted({topic for topic, _ in assigned_partitions(one.assignment)}))
        found.append(
            GroupMember(one.member_id, one.name, one.client_id, one.host, None, topics, 0, -1)
        )
    return tuple(found)


def _partitions(
    state: ClusterState, coordinator: Coordinator, group: Group
) -> Steps[tuple[GroupPartition, ...]]:
    sessions = coordinator.sessions(group.name)
    paused = {(name, epoch) for name, one in sessions.by_member.items() for epoch in one.paused}
    claims = coordinator.current_claims(group)
    owners = {
        topic_partition: member.member_id
        for member in classic_members(group)
        for topic_partition in assigned_partitions(member.assignment)
    }
    owners |= {
        (one.topic, one.partition): one.owner for one in claims if one.owner in group.members
    }
    found = yield from collect_in_steps(
        describe_claim(
            claim,
            owners.get((claim.topic, claim.partition), ""),
            moving=claim.epoch in sessions.revocation_deadlines,
            paused=(claim.owner, claim.epoch) in paused,
        )
        for claim in claims
    )
    # A member of a classic group has no stored partition ownership before its first commit.
    for topic, number in owners.keys() - {(one.topic, one.partition) for one in claims}:
        if topic in state.topics and 0 <= number < len(state.topics[topic].partitions):
            owner = owners[topic, number]
            found.append(
                GroupPartition(topic, number, owner, UNCLAIMED, NO_OFFSET, -1, 0, -1, moving=False)
            )
    return tuple((yield from sort_in_steps(found, attrgetter("topic", "partition"))))
