"""Mixed groups: classic members in a group whose coordinator assigns the partitions. Pure.

Rules:
    1. The first KIP-848 member upgrades a classic group. Its members keep their partitions.
    2. A classic member is then an ordinary member with a `ClassicState`. Its heartbeat tells it to
       rejoin whenever its partitions have to change. No member leads the group.
    3. It releases a revoked partition by rejoining without it. That covers eager and cooperative
       consumers. Each join has a new generation, which fences the member's earlier commits.
    4. A group with only classic members is downgraded, so that their assignor applies again.
    5. A classic member gains partitions only of topics that it may describe. Its user is known only
       during its own requests, so an upgrade subscribes it to just the topics that it already has.

The functions return the entries to store, and leave the state unchanged.

Source: KIP-848 (online upgrade and downgrade).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import (
    NO_MEMBER,
    NOT_EMPTY,
    SERVER_ASSIGNED,
    ClaimValue,
    ClassicMember,
    ClassicState,
    ClassicValue,
    Entry,
    GroupValue,
    Key,
    Kind,
    MemberValue,
    classic_key,
    group_key,
)
from streambus_broker.coordinators.group import membership
from streambus_broker.coordinators.group.classic import (
    assigned_partitions,
    decode_subscription,
    has_user_data,
)
from streambus_broker.coordinators.group.names import check_room
from streambus_broker.kafka.group.classic import (
    CONSUMER,
    MEMBERS_MAX,
    SESSION_S_MAX,
    SESSION_S_MIN,
)
from streambus_protocol.kafka import KafkaErrorCode as Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_broker.coordinators.group.membership import TopicCatalog
    from streambus_broker.coordinators.group.sessions import GroupSessions
    from streambus_broker.coordinators.shard import Group
    from streambus_broker.kafka.group.classic import ClassicGroup, JoinRequest
    from streambus_broker.kafka.group.member_assignment import Partition

_STOCK_ASSIGNORS = frozenset({"range", "roundrobin", "sticky", "cooperative-sticky"})
"""These assignors work without the user data that some clients add to their assignments."""


def literal_topics(names: Iterable[str]) -> tuple[str, ...]:
    """Drop the names that a native subscription would treat as patterns; no topic has them."""
    return tuple(name for name in names if "*" not in name)


def static_member_id(group: Group, instance_id: str | None) -> str | None:
    """The id of the static member with this instance id."""
    if instance_id is None:
        return None
    return next((each for each, one in group.members.items() if one.name == instance_id), None)


def identify(group: Group, member_id: str, instance_id: str | None) -> int:
    """Check that a member exists, and still has its instance id; return an error code, or 0."""
    member = group.members.get(member_id)
    if member is not None and instance_id in (None, member.name):
        return 0
    is_replaced = static_member_id(group, instance_id) is not None
    return Code.FENCED_INSTANCE_ID if is_replaced else Code.UNKNOWN_MEMBER_ID


def validate_member(group: Group, member_id: str, instance_id: str | None, generation: int) -> int:
    """Validate a classic member and its generation; return an error code, or 0."""
    if problem := identify(group, member_id, instance_id):
        return problem
    state = group.members[member_id].classic
    if state is None:
        return Code.UNKNOWN_MEMBER_ID
    return 0 if generation == state.generation else Code.ILLEGAL_GENERATION


def classic_state(group: Group, member_id: str) -> ClassicState:
    """The state of a member that has passed `validate_member`."""
    state = group.members[member_id].classic
    assert state is not None
    return state


def current_partitions(group: Group, sessions: GroupSessions, member_id: str) -> set[Partition]:
    """The partitions that a member owns, except those that it has to release."""
    claims = (group.claims[each] for each in group.owned.get(member_id, ()))
    revoked = sessions.revocation_deadlines
    return {(each.topic, each.partition) for each in claims if each.epoch not in revoked}


def must_rejoin(
    group: Group, sessions: GroupSessions, member_id: str, is_visible: Callable[[str], bool]
) -> bool:
    """Whether a classic member has partitions to release, or outdated topics or partitions."""
    state = classic_state(group, member_id)
    subscription = decode_subscription(bytes(state.protocols[0][1]))
    assert subscription is not None, "checked by `validate_join` or `can_upgrade`"
    visible = set(filter(is_visible, literal_topics(subscription.topics)))
    if visible != set(group.members[member_id].topics):
        return True
    current = current_partitions(group, sessions, member_id)
    sent = set(assigned_partitions(state.assignment))
    return current != sent or len(current) < len(group.owned.get(member_id, ()))


# --- joining --------------------------------------------------------------------------------------


def validate_join(group: Group, request: JoinRequest) -> int:
    """Check whether a classic member may join; return an error code, or 0."""
    if not SESSION_S_MIN <= request.session_s <= SESSION_S_MAX:
        return Code.INVALID_SESSION_TIMEOUT
    own_ids = (request.member_id, static_member_id(group, request.name))
    others = [member for each, member in group.members.items() if each not in own_ids]
    if len(others) >= MEMBERS_MAX:
        return Code.GROUP_MAX_SIZE_REACHED
    # A downgrade needs an assignor that all classic members support.
    if not _common_protocols(request.protocols, others) or request.subscription() is None:
        return Code.INCONSISTENT_GROUP_PROTOCOL
    known = group.members.get(request.member_id)
    if known is not None and known.classic is None:
        return Code.UNKNOWN_MEMBER_ID
    if request.member_id and request.name is not None:
        return identify(group, request.member_id, request.name)
    return 0


def join(
    group: Group,
    sessions: GroupSessions,
    catalogue: TopicCatalog,
    request: JoinRequest,
    is_visible: Callable[[str], bool],
) -> list[Entry]:
    """Add or update a classic member, and free the revoked partitions that it no longer reads.

    Raises:
        RefusedError: The group would be too large for its name.
    """
    subscription, member_id = request.subscription(), request.member_id
    assert subscription is not None, "checked by `validate_join`"
    value = group.value or GroupValue(CONSUMER, 0, NOT_EMPTY)
    member = _member(request, value.generation + 1, b"", is_visible)
    membership.check_subscription(group, catalogue, member_id, member.topics)
    entries = [Entry(Key(Kind.MEMBER, group.name, member_id), member)]
    previous_id, epoch = static_member_id(group, request.name) or member_id, value.epoch
    if previous_id != member_id:
        entries += membership.leave(group, [previous_id])
    still_read = set(subscription.owned)
    for partition_id in group.owned.get(previous_id, ()):
        key, claim = Key(Kind.CLAIM, group.name, partition_id), group.claims[partition_id]
        is_revoked = claim.epoch in sessions.revocation_deadlines
        if is_revoked and (claim.topic, claim.partition) not in still_read:
            entries.append(Entry(key, claim._replace(owner=NO_MEMBER)))
        elif previous_id != member_id:
            epoch += 1
            entries.append(Entry(key, claim.assign_to(member_id, epoch)))
    value = value._replace(epoch=epoch, generation=value.generation + 1)
    return [Entry(group_key(group.name), value), *entries]


def record_assignment(group: Group, member_id: str, assignment: bytes) -> list[Entry]:
    """Store the assignment that SyncGroup returns in the member's current generation."""
    state = classic_state(group, member_id)._replace(assignment=assignment)
    member = group.members[member_id]._replace(classic=state)
    return [Entry(Key(Kind.MEMBER, group.name, member_id), member)]


def _member(
    request: JoinRequest, generation: int, assignment: bytes, is_visible: Callable[[str], bool]
) -> MemberValue:
    subscription = request.subscription()
    assert subscription is not None
    state = ClassicState(
        generation,
        round(request.session_s * 1000),
        round(request.rebalance_s * 1000),
        tuple(request.protocols.items()),
        assignment,
    )
    topics = literal_topics(filter(is_visible, subscription.topics))
    return MemberValue(
        request.name, request.client_id, request.host, subscription.rack, topics, state
    )


def _common_protocols(names: Iterable[str], members: Iterable[MemberValue]) -> set[str]:
    supported = (dict(each.classic.protocols) for each in members if each.classic)
    return set(names).intersection(*supported)


# --- conversions ----------------------------------------------------------------------------------


def can_upgrade(classic: ClassicGroup) -> bool:
    """Whether all members are consumers that need nothing but partitions from their assignor."""
    return all(
        member.join_request.subscription() is not None
        and (classic.protocol in _STOCK_ASSIGNORS or not has_user_data(member.assignment))
        for member in classic.members.values()
    )


def upgrade(group: Group, classic: ClassicGroup, catalogue: TopicCatalog) -> list[Entry]:
    """Convert a classic group, which may be empty or rebalancing.

    Raises:
        RefusedError: The group would be too large for its name.
    """
    entries = [Entry(classic_key(group.name), None)]
    owners: dict[Partition, str] = {}
    for member_id, member in classic.members.items():
        subscription = member.join_request.subscription()
        assert subscription is not None, "checked by `can_upgrade`"
        assigned = list(assigned_partitions(member.assignment))
        held = {topic for topic, _ in (*assigned, *subscription.owned)}
        converted = _member(
            member.join_request, member.generation, member.assignment, held.__contains__
        )
        entries.append(Entry(Key(Kind.MEMBER, group.name, member_id), converted))
        for each in subscription.owned:  # a cooperative member may not have released these yet
            owners.setdefault(each, member_id)
        owners |= dict.fromkeys(assigned, member_id)
    value = group.value or GroupValue(CONSUMER, 0, NOT_EMPTY)
    epoch, claims = value.epoch, {}
    for member_id in classic.members:  # ownerships from before the last downgrade
        for partition_id in group.owned.get(member_id, ()):
            claims[partition_id] = group.claims[partition_id]._replace(owner=NO_MEMBER)
    for (topic, number), owner in owners.items():
        partitions = catalogue.topics.get(topic, ())
        if 0 <= number < len(partitions):
            epoch += 1
            partition_id = partitions[number].partition_id
            claim = group.claims.get(partition_id) or ClaimValue(topic, number, owner, epoch)
            claims[partition_id] = claim.assign_to(owner, epoch)
    check_room(group, claims, len(classic.members))
    entries += [Entry(Key(Kind.CLAIM, group.name, part), each) for part, each in claims.items()]
    value = value._replace(
        kind=CONSUMER,
        epoch=epoch,
        emptied_ms=NOT_EMPTY,
        group_type=SERVER_ASSIGNED,
        generation=max(value.generation, classic.generation),
    )
    return [Entry(group_key(group.name), value), *entries]


def downgraded(group: Group) -> ClassicValue | None:
    """The classic group that replaces a mixed group; None unless all its members are classic.

    No member has its generation. So all of them rejoin, even if the coordinator changes first.
    """
    members = []
    for member_id, member in group.members.items():
        if member.classic is None:
            return None
        _, session_ms, rebalance_ms, protocols, assignment = member.classic
        members.append(
            ClassicMember(
                member_id, member.name, member.client_id, member.host, session_ms, rebalance_ms,
                protocols, assignment,
            )
        )  # fmt: skip
    if not members or group.value is None:
        return None
    leader = members[0]
    protocol = min(_common_protocols(dict(leader.protocols), group.members.values()))
    return ClassicValue(group.value.generation + 1, protocol, leader.member_id, tuple(members))
