"""Kafka clients' groups on this broker: membership in memory, offsets in the coordination log.

Kafka and native clients share the stored offsets, so either kind can take over a group and resume
from them. `mixed` describes how members of different protocols share a group.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from streambus_broker.config.features import Feature
from streambus_broker.controller.commands import TakeProducerIds
from streambus_broker.coordinators.entries import SERVER_ASSIGNED
from streambus_broker.coordinators.group.classic import assigned_partitions
from streambus_broker.coordinators.group.membership import leave
from streambus_broker.coordinators.group.names import check_name
from streambus_broker.coordinators.group.offsets import store_generation
from streambus_broker.coordinators.group.sessions import KAFKA_SESSION_TIMEOUT_S, MemberTimeouts
from streambus_broker.coordinators.group.share import check_kind
from streambus_broker.coordinators.shard import Group
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group import mixed
from streambus_broker.kafka.group.classic import CONSUMER, ClassicGroup, State
from streambus_broker.kafka.group.member_assignment import MemberAssignment, Partition
from streambus_broker.kafka.group.topic_patterns import TopicPatterns
from streambus_broker.kafka.share.sessions import ShareSessions
from streambus_broker.network.request_order import RequestOrder
from streambus_broker.requests.producer_ids import ProducerIdAllocator
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, NamedTuple, coordination_partition
from streambus_protocol.kafka import KafkaErrorCode

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.coordinators.group.sessions import GroupSessions
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.queues import QueuesApi

_MEMBER_PREFIX_CHARACTERS_MAX = 200
STATIC_LEAVE_EPOCH = -2
"""The epoch of a static member that has stopped, and keeps its partitions."""
_LEASE_RENEWAL_S_MAX = 5.0
"""How long a broker expects its expired lease to be renewed. After that, it may be isolated."""
_CODES = {
    ErrorCode.OFFSET_NOT_AVAILABLE: KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.NOT_ENOUGH_REPLICAS: KafkaErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.GROUP_NOT_EMPTY: KafkaErrorCode.NON_EMPTY_GROUP,
    ErrorCode.INVALID_REQUEST: KafkaErrorCode.INVALID_GROUP_ID,
    ErrorCode.NOT_ALLOWED: KafkaErrorCode.GROUP_AUTHORIZATION_FAILED,
    ErrorCode.MESSAGE_TOO_LARGE: KafkaErrorCode.GROUP_MAX_SIZE_REACHED,
    ErrorCode.UNKNOWN_GROUP: KafkaErrorCode.GROUP_ID_NOT_FOUND,
    ErrorCode.WRONG_GROUP_KIND: KafkaErrorCode.GROUP_ID_NOT_FOUND,
}


def group_code(code: int) -> KafkaErrorCode:
    """Kafka's code for a coordinator's refusal; NOT_COORDINATOR by default."""
    return _CODES.get(ErrorCode(code), KafkaErrorCode.NOT_COORDINATOR)


def expects_to_coordinate(node: Node, group: str) -> bool:
    """Whether the metadata names this broker as a group's coordinator, and is probably current."""
    topic = node.state.topics.get(COORDINATION_TOPIC)
    if topic is None or node.closing:
        return False
    is_leader = topic.partitions[coordination_partition(group)].leader == node.config.node_id
    return is_leader and node.steady_s() < node.leads_until_s + _LEASE_RENEWAL_S_MAX


def client_host(address: str) -> str:
    """Format a client's address as Kafka does; programs remove the leading slash."""
    return f"/{address}"


def is_server_assigned(group: Group) -> bool:
    """Whether Kafka's tools see a group as being of the type Consumer, rather than Classic."""
    if group.is_queue:
        return False
    return bool(group.members or (group.value and group.value.group_type == SERVER_ASSIGNED))


class KafkaGroup(NamedTuple):
    """A group and its coordinator.

    Attributes:
        coordinator: the group's coordinator, which stores the offsets.
        name: the group's name.
        classic: its members, if they assign the partitions themselves.
    """

    coordinator: Coordinator
    name: str
    classic: ClassicGroup

    @property
    def stored(self) -> Group:
        """The group's state in the coordination log; empty if it has none."""
        return self.coordinator.shard.groups.get(self.name) or Group(self.name)

    @property
    def sessions(self) -> GroupSessions:
        """The sessions of the members to which the coordinator assigns partitions."""
        return self.coordinator.sessions(self.name)

    @property
    def exists(self) -> bool:
        """Whether the group is stored, or its first members are joining."""
        return self.name in self.coordinator.shard.groups or self.name in self.coordinator.foreign

    def validate_classic(self, member_id: str, instance_id: str | None, generation: int) -> int:
        """Validate a classic member, and extend its session; return an error code, or 0."""
        stored, now_s = self.stored, self.coordinator.now_s()
        if stored.members:
            problem = mixed.validate_member(stored, member_id, instance_id, generation)
            if not problem:
                self.sessions.by_member[member_id].record_heartbeat(0, 0, (), now_s)
        else:
            problem = self.classic.validate_member(member_id, generation, instance_id)
            if not problem:
                self.classic.members[member_id].last_heartbeat_s = now_s
        return problem

    def watch_connection(self, member_id: str, is_delayed: Callable[[], bool]) -> None:
        """Record the connection on which a valid classic member sends its heartbeats."""
        members = self.sessions.by_member if self.stored.members else self.classic.members
        members[member_id].is_delayed = is_delayed


class KafkaGroups:
    """Keeps the membership and the timers of Kafka clients' groups.

    Args:
        node: This broker.
        coordinators: This broker's coordinators.
        queues: This broker's queues.

    Attributes:
        coordinators: This broker's coordinators.
        order: Detects requests from abandoned connections.
        patterns: Resolves the regular expressions of members.
        producer_ids: Gives ids to producers.
        queues: This broker's queues.
        share_sessions: The sessions of share groups' members.
    """

    def __init__(
        self, node: Node, coordinators: CoordinatorService, queues: QueuesApi, propose: Propose
    ) -> None:
        self.queues = queues
        self.order = RequestOrder(node.loop.time, may_alternate=True)
        self.share_sessions = ShareSessions()
        node.server.on_closed.append(self.share_sessions.on_connection_closed)
        self.coordinators = coordinators
        self._node = node
        self._classic_groups: WeakKeyDictionary[Coordinator, dict[str, ClassicGroup]] = (
            WeakKeyDictionary()
        )
        self._timers: dict[tuple[Coordinator, str], asyncio.TimerHandle] = {}
        self._responses: list[Callable[[str | None], None]] = []
        self._assignments: WeakKeyDictionary[
            Coordinator, dict[tuple[str, str], MemberAssignment]
        ] = WeakKeyDictionary()
        self._size_after_prune: WeakKeyDictionary[Coordinator, int] = (
            WeakKeyDictionary()
        )  # size after pruning
        self.patterns = TopicPatterns(coordinators.catalogue, node.steady_s)
        coordinators.on_loaded = self.load_groups
        self.producer_ids = ProducerIdAllocator(
            lambda count: propose(TakeProducerIds(count)),
            lambda: node.state.next_producer_id,
            node.random,
        )

    @property
    def now_s(self) -> float:
        """The clock that times members' sessions."""
        return self._node.session_clock.now_s()

    def new_member_id(self, client_id: str) -> str:
        """Generate a random member id."""
        prefix = client_id[:_MEMBER_PREFIX_CHARACTERS_MAX] or "member"
        return f"{prefix}-{self._node.random.getrandbits(96):024x}"

    def get_group(self, name: str) -> KafkaGroup:
        """The classic or consumer group of this name.

        Raises:
            RefusedError: It is a share group, or `get_any_group` fails.
        """
        group = self.get_any_group(name)
        check_kind(group.coordinator.shard.groups.get(name), is_queue=False)
        return group

    def get_any_group(self, name: str) -> KafkaGroup:
        """The group of this name, of any type.

        Raises:
            RefusedError: Another broker coordinates it, or the name is invalid.
        """
        check_name(name, self._node.state.cluster.level)
        coordinator = self.coordinators.for_group(name)
        classic = self.load_groups(coordinator).get(name)
        if classic is None:
            stored = coordinator.shard.groups.get(name)
            classic = ClassicGroup(stored.value.generation if stored and stored.value else 0)
        return KafkaGroup(coordinator, name, classic)

    def load_groups(self, coordinator: Coordinator) -> dict[str, ClassicGroup]:
        """Return a coordinator's classic groups, restoring them from its log on first use."""
        known = self._classic_groups.get(coordinator)
        if known is None:
            known = self._classic_groups[coordinator] = {}
            for name, group in list(coordinator.shard.groups.items()):
                if group.classic is not None:
                    kind = "consumer" if group.value is None else group.value.kind
                    classic = ClassicGroup.restore(kind, group.classic, self.now_s)
                    self.on_group_changed(KafkaGroup(coordinator, name, classic))
        return known

    def all(self) -> Iterator[tuple[str, ClassicGroup]]:
        """Every group that has members."""
        for coordinator, groups in list(self._classic_groups.items()):
            if coordinator.is_leader:
                yield from list(groups.items())

    def when_stored(self, response: Callable[[str | None], None]) -> None:
        """Call ``response`` once the next group change is stored.

        The callback's argument is None on success, or an error message.
        """
        self._responses.append(response)

    def on_group_changed(self, group: KafkaGroup) -> None:
        """Persist a changed group, and keep the group in memory while it has members."""
        coordinator, name, classic = group
        known = self._classic_groups.setdefault(coordinator, {})
        responses, self._responses = self._responses, []
        try:
            self._store_generation(group)
        except RefusedError as error:  # `_run_check` retries
            for response in responses:
                response(error.detail)
        else:
            for response in responses:
                coordinator.when_committed(response)
        due_s = classic.next_deadline()
        if classic.members or classic.has_updates or due_s != float("inf"):
            known[name] = classic
            coordinator.foreign.add(name)
        else:
            known.pop(name, None)
            coordinator.foreign.discard(name)
        timer = self._timers.pop((coordinator, name), None)
        if timer is not None:
            timer.cancel()
        if name in known:
            check_s = min(due_s, self.now_s + 1.0)  # poll for a loss of leadership
            self._timers[coordinator, name] = self._node.session_clock.call_at(
                check_s, self._run_check, group
            )

    # --- mixed groups --------------------------------------------------------------------------

    def check_mixing(self) -> None:
        """Make a member wait that would create a mixed group during a cluster upgrade.

        Raises:
            RefusedError: Another broker could not take the group over; clients retry.
        """
        if self._node.state.cluster.level < (needed := Feature.MIXED_GROUPS.level):
            detail = f"members of both group protocols need cluster level {needed}"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)

    def upgrade(self, group: KafkaGroup) -> KafkaGroup:
        """Prepare a group for a KIP-848 member, converting its classic members.

        Raises:
            RefusedError: The group cannot be converted, or the change cannot be stored.
        """
        coordinator, name, classic = group
        value = group.stored.value
        if value and value.group_type == SERVER_ASSIGNED and name not in coordinator.foreign:
            return group
        if classic.members:
            self.check_mixing()
        if not mixed.can_upgrade(classic):
            detail = "the group's classic members are not consumers, or need their own assignor"
            raise RefusedError(ErrorCode.UNKNOWN_GROUP, detail)
        entries = mixed.upgrade(group.stored, classic, self.coordinators.catalogue())
        coordinator.change_members(name, entries, rebalance=False)
        classic.end(KafkaErrorCode.REBALANCE_IN_PROGRESS)
        group = group._replace(classic=ClassicGroup())
        self.on_group_changed(group)
        return group

    def maybe_downgrade(self, group: KafkaGroup) -> KafkaGroup:
        """Convert a mixed group into a classic group if only classic members are left.

        Raises:
            RefusedError: The change cannot be stored.
        """
        stored = group.stored
        last = mixed.downgraded(stored)
        if last is None:
            return group
        generations = {
            each: mixed.classic_state(stored, each).generation for each in stored.members
        }
        now_ms = self._node.time.latest_ms()
        entries = store_generation(stored, group.name, CONSUMER, last, now_ms, last.generation)
        group.coordinator.change_members(group.name, entries + leave(stored, list(generations)))
        group = group._replace(classic=ClassicGroup.restore(CONSUMER, last, self.now_s))
        group.classic.rebalance_from(generations, self.now_s)
        self.on_group_changed(group)
        return group

    def sent_partitions(self, group: KafkaGroup, member_id: str) -> set[Partition]:
        """The partitions that the coordinator has told a member of any protocol to read."""
        if classic := group.stored.members[member_id].classic:
            return set(assigned_partitions(classic.assignment))
        if assignment := self.find_assignment(group, member_id):
            return assignment.sent
        return mixed.current_partitions(group.stored, group.sessions, member_id)

    def state_of(self, group: KafkaGroup) -> str:
        """Kafka's name for the state of a group whose coordinator assigns the partitions."""
        stored = group.stored
        if not stored.members:
            return State.EMPTY
        sessions = group.sessions
        is_moving = sessions.revocation_deadlines or any(
            self.sent_partitions(group, each) != mixed.current_partitions(stored, sessions, each)
            for each, member in stored.members.items()
            if member.classic or self.find_assignment(group, each)
        )
        return "Reconciling" if is_moving else State.STABLE

    # --- members of KIP-848 --------------------------------------------------------------------

    def find_assignment(self, group: KafkaGroup, member_id: str) -> MemberAssignment | None:
        """A member's assignment; None unless it has sent this coordinator a KIP-848 heartbeat."""
        return self._assignments.get(group.coordinator, {}).get((group.name, member_id))

    def assignment(self, group: KafkaGroup, member_id: str) -> MemberAssignment:
        """Return a member's assignment, restoring it from the log after a coordinator change."""
        known = self._assignments.setdefault(group.coordinator, {})
        assignment = known.get((group.name, member_id))
        if assignment is None:
            self._drop_departed(group.coordinator)
            assignment = known[group.name, member_id] = MemberAssignment()
            entries = group.coordinator.shard.groups.get(group.name)
            if entries is not None and member_id in entries.members:
                member = entries.members[member_id]
                assignment.name, assignment.rack = member.name, member.rack
                assignment.topics = member.topics
                claims = (entries.claims[each] for each in entries.owned.get(member_id, ()))
                assignment.restore({each.epoch: (each.topic, each.partition) for each in claims})
        return assignment

    def _drop_departed(self, coordinator: Coordinator) -> None:
        """Drop the cached assignments of members that have expired or were refused.

        This runs only when the number of cached assignments has doubled.
        """
        known, groups = self._assignments[coordinator], coordinator.shard.groups
        if len(known) > 2 * self._size_after_prune.get(coordinator, 0):
            for name, member_id in list(known):
                if name not in groups or member_id not in groups[name].members:
                    del known[name, member_id]
            self._size_after_prune[coordinator] = len(known)

    def set_timeouts(self, group: KafkaGroup, member_id: str, rebalance_s: float) -> None:
        """Apply Kafka's timeouts to a member's session. A disconnect does not shorten them."""
        sessions, stored = group.sessions, group.stored
        if (session := sessions.by_member.get(member_id)) is None:
            return
        if rebalance_s > session.timeouts.return_s:  # a new coordinator has assumed less
            for epoch in (stored.claims[each].epoch for each in stored.owned.get(member_id, ())):
                if epoch in sessions.revocation_deadlines:
                    sessions.revocation_deadlines[epoch] = self.now_s + rebalance_s
        session.timeouts = MemberTimeouts(KAFKA_SESSION_TIMEOUT_S, math.inf, rebalance_s)

    def set_assignor(self, group: KafkaGroup, *, by_range: bool) -> None:
        """Set a group's assignor; the most recent request of any member takes effect."""
        sessions = group.coordinator.sessions(group.name)
        if sessions.uses_range_assignor is not by_range:
            sessions.uses_range_assignor, sessions.is_stable = by_range, False

    def drop_assignment(self, group: KafkaGroup, member_id: str) -> None:
        """Drop the assignment of a member that has left."""
        self._assignments.setdefault(group.coordinator, {}).pop((group.name, member_id), None)

    def expect_rejoin(self, group: KafkaGroup, member_id: str) -> None:
        """Record that a static member has stopped and will rejoin with a new id (KIP-345)."""
        session = group.coordinator.sessions(group.name).by_member.get(member_id)
        if session is not None:
            session.disconnected_s = self.now_s
        self.assignment(group, member_id).epoch = STATIC_LEAVE_EPOCH

    # --- time ----------------------------------------------------------------------------------

    def _run_check(self, group: KafkaGroup) -> None:
        self._timers.pop((group.coordinator, group.name), None)
        if not group.coordinator.is_leader or self._node.closing:
            group.classic.end()
            self._classic_groups.pop(group.coordinator, None)
            return
        group.classic.tick(self.now_s)
        self.on_group_changed(group)

    def _store_generation(self, group: KafkaGroup) -> None:
        """Store the group's current generation, if it has changed.

        Raises:
            RefusedError: It could not be stored.
        """
        coordinator, name, classic = group
        if not classic.has_updates:
            return
        known, now_ms = coordinator.shard.groups.get(name), self._node.time.latest_ms()
        coordinator.store(
            store_generation(
                known, name, classic.kind, classic.last_generation(), now_ms, classic.generation
            )
        )
        classic.has_updates = False
