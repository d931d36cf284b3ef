"""Kafka's classic group protocol: membership and rebalances.

The broker only tracks members and relays opaque metadata; the group leader assigns the partitions.
So any protocol type works, including those of Connect and schema registries. The states are::

    EMPTY -> PREPARING (members join) -> COMPLETING (the leader assigns) -> STABLE -> PREPARING ...

Everything here is pure: the caller passes the time, and responses are delivered through callbacks.
Each completed generation is stored in the coordination log (`last_generation`). So members of a
stable group notice nothing when their coordinator changes: their heartbeats continue at the new
coordinator.

Source: KIP-62 (session and rebalance timeouts), KIP-345 (static members), KIP-394 (member ids).
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Self

from streambus_broker.coordinators.entries import ClassicMember, ClassicValue
from streambus_broker.coordinators.group.classic import Subscription, decode_subscription
from streambus_broker.coordinators.group.sessions import backlog_grace_until
from streambus_protocol import NamedTuple
from streambus_protocol.kafka import KafkaErrorCode as Code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

INITIAL_REBALANCE_DELAY_S = 0.2
"""The initial rebalance delay: how long a new group waits for more members."""
SESSION_S_MIN, SESSION_S_MAX = 0.1, 1800.0
MEMBERS_MAX = 10_000
CONSUMER = "consumer"
"""The protocol type of consumers."""


class State(StrEnum):
    """A group's state, under the names that Kafka's tools show."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


class JoinResult(NamedTuple):
    """The result of JoinGroup.

    Attributes:
        error: the error code; 0 on success.
        member_id: the member's id, even if it must repeat the request with that id.
        generation: the generation id; -1 with an error.
        protocol: the selected assignment protocol, which all members support.
        leader: the member id of the group leader.
        members: for the leader: id, instance id and metadata of each member.
        skips_assignment: whether the leader must keep the present assignment.
    """

    error: int
    member_id: str
    generation: int = -1
    protocol: str = ""
    leader: str = ""
    members: tuple[tuple[str, str | None, bytes], ...] = ()
    skips_assignment: bool = False


class SyncResult(NamedTuple):
    """The result of SyncGroup."""

    error: int
    assignment: bytes = b""


class JoinRequest(NamedTuple):
    """The fields of a member's request to join.

    Attributes:
        member_id: the member's id; empty on its first join.
        name: a static member's ``group.instance.id``, or None.
        client_id: the name that the client reports.
        host: the client's address.
        session_s: the session timeout.
        rebalance_s: how long a rebalance waits for this member.
        kind: the group's protocol type, such as "consumer".
        protocols: the supported assignment protocols with their metadata, in order of preference.
    """

    member_id: str
    name: str | None
    client_id: str
    host: str
    session_s: float
    rebalance_s: float
    kind: str
    protocols: Mapping[str, bytes]

    def subscription(self) -> Subscription | None:
        """The member's subscription; None if it does not use the consumer protocol."""
        if self.kind != CONSUMER:
            return None
        return decode_subscription(bytes(next(iter(self.protocols.values()), b"")))

    def topics(self) -> set[str] | None:
        """The subscribed topics; None if the member does not use the consumer protocol."""
        subscription = self.subscription()
        return None if subscription is None else set(subscription.topics)

    def has_same_subscription(self, other: JoinRequest) -> bool:
        """Whether a restarted member can keep its predecessor's assignment.

        A consumer's metadata cannot be compared byte for byte, because it includes the owned
        partitions, which the consumer forgets on restart.
        """
        topics = self.topics()
        if topics is None:
            return self.protocols == other.protocols
        return list(self.protocols) == list(other.protocols) and topics == other.topics()


class Member:
    """A member: its request to join, its last contact, and its pending requests.

    Its generation is the group's, except during the rebalance that follows a downgrade.
    """

    def __init__(self, join_request: JoinRequest, now_s: float, generation: int) -> None:
        self.generation = generation
        self.join_request = join_request
        self.last_heartbeat_s = now_s
        self.assignment = b""
        self.sync_deadline_s = float("inf")
        self.grace_until_s = float("-inf")
        self.is_delayed: Callable[[], bool] = bool  # see `MemberSession`
        self.join_callback: Callable[[JoinResult], None] | None = None
        self.sync_callback: Callable[[SyncResult], None] | None = None

    def expires_at(self) -> float:
        """When the member expires; it does not expire while it waits for a response."""
        waits = self.join_callback is not None or self.sync_callback is not None
        expires_s = min(self.last_heartbeat_s + self.join_request.session_s, self.sync_deadline_s)
        return float("inf") if waits else max(expires_s, self.grace_until_s)


class ClassicGroup:
    """The state machine of one classic group.

    Attributes:
        state: the group's state.
        kind: the members' protocol type; empty before the first member joins.
        generation: the current generation id.
        protocol: the selected assignment protocol.
        leader: the member that assigns the partitions.
        members: the members, by id.
        has_updates: whether the current generation still has to be stored.
    """

    def __init__(self, generation: int = 0) -> None:
        self.state = State.EMPTY
        self.kind = ""
        self.generation = generation
        self.protocol = ""
        self.leader = ""
        self.members: dict[str, Member] = {}
        self.has_updates = False
        self._pending_ids: dict[str, float] = {}  # issued member ids and their expiry times
        self._deadline_s = 0.0
        self._in_initial_delay = False

    @classmethod
    def restore(cls, kind: str, last: ClassicValue, now_s: float) -> Self:
        """Restore the last stored generation; each member gets a full session timeout."""
        group = cls()
        group.state, group.kind = State.STABLE, kind
        group.generation, group.protocol, group.leader, members = last
        for (
            member_id,
            instance_id,
            client_id,
            host,
            session_ms,
            rebalance_ms,
            protocols,
            part,
        ) in members:
            join_request = JoinRequest(
                member_id, instance_id, client_id, host, session_ms / 1000, rebalance_ms / 1000,
                kind, dict(protocols),
            )  # fmt: skip
            group.members[member_id] = Member(join_request, now_s, group.generation)
            group.members[member_id].assignment = part
        return group

    def rebalance_from(self, generations: Mapping[str, int], now_s: float) -> None:
        """Rebalance a downgraded group; until then its members commit in their own generations."""
        for member_id, generation in generations.items():
            self.members[member_id].generation = generation
        self._prepare_rebalance(now_s)

    def last_generation(self) -> ClassicValue | None:
        """The state that the next coordinator needs; None if the group is empty."""
        members = tuple(
            ClassicMember(
                member_id,
                each.join_request.name,
                each.join_request.client_id,
                each.join_request.host,
                round(each.join_request.session_s * 1000),
                round(each.join_request.rebalance_s * 1000),
                tuple(each.join_request.protocols.items()),
                each.assignment,
            )
            for member_id, each in self.members.items()
        )
        if not members:
            return None
        return ClassicValue(self.generation, self.protocol, self.leader, members)

    # --- requests ------------------------------------------------------------------------------

    def join(
        self,
        join_request: JoinRequest,
        now_s: float,
        respond: Callable[[JoinResult], None],
        *,
        new_id: str,
        asks_twice: bool,
        can_skip: bool = False,
    ) -> None:
        """Handle JoinGroup; the response is sent once all members have joined.

        Args:
            join_request: the member's request to join.
            now_s: the current time.
            respond: called exactly once, with the result.
            new_id: an unused id, for a new member.
            asks_twice: whether a new member first gets its id, and then joins with it (KIP-394). A
                client that never reads the response then leaves no ghost member.
            can_skip: whether the client can lead without assigning partitions (KIP-814).
        """
        member_id = join_request.member_id
        problem = self._problem(join_request)
        if problem:
            respond(JoinResult(problem, member_id))
            return
        duplicate = self._static_member_id(join_request.name)
        if duplicate is not None and duplicate != member_id:
            if member_id:
                respond(JoinResult(Code.FENCED_INSTANCE_ID, member_id))
                return
            self._replace(
                duplicate, join_request._replace(member_id=new_id), now_s, respond, can_skip
            )
            return
        if member_id and join_request.name is not None and duplicate is None:
            respond(JoinResult(Code.UNKNOWN_MEMBER_ID, member_id))
            return
        if not member_id:
            if asks_twice and join_request.name is None:
                if len(self._pending_ids) >= MEMBERS_MAX:
                    del self._pending_ids[next(iter(self._pending_ids))]  # that client asks again
                self._pending_ids[new_id] = now_s + join_request.session_s
                respond(JoinResult(Code.MEMBER_ID_REQUIRED, new_id))
                return
            member_id = new_id
        elif member_id not in self.members and self._pending_ids.pop(member_id, None) is None:
            respond(JoinResult(Code.UNKNOWN_MEMBER_ID, member_id))
            return
        join_request = join_request._replace(member_id=member_id)
        member = self.members.get(member_id)
        same = member is not None and member.join_request.protocols == join_request.protocols
        if member is not None and same and member_id != self.leader and self.state is State.STABLE:
            member.last_heartbeat_s = now_s  # its last response was lost; nothing has changed
            respond(self._join_result(member_id))
            return
        if member is not None and same and self.state is State.COMPLETING:
            member.last_heartbeat_s = now_s
            respond(self._join_result(member_id))
            return
        self.kind = join_request.kind
        if member is None:
            member = self.members[member_id] = Member(join_request, now_s, self.generation)
        elif (
            member.join_callback is not None
        ):  # an unanswered request would keep its connection forever
            member.join_callback(JoinResult(Code.REBALANCE_IN_PROGRESS, member_id))
        member.join_request, member.last_heartbeat_s, member.join_callback = (
            join_request,
            now_s,
            respond,
        )
        self._prepare_rebalance(now_s)
        self._try_complete_join(now_s)

    def sync(
        self,
        member_id: str,
        generation: int,
        assignments: Mapping[str, bytes],
        now_s: float,
        respond: Callable[[SyncResult], None],
    ) -> None:
        """Handle SyncGroup; the response is sent once the leader has sent the assignment."""
        problem = self.validate_member(member_id, generation)
        if problem:
            respond(SyncResult(problem))
            return
        member = self.members[member_id]
        member.last_heartbeat_s, member.sync_deadline_s = now_s, float("inf")
        if self.state is State.PREPARING:
            respond(SyncResult(Code.REBALANCE_IN_PROGRESS))
        elif self.state is State.STABLE:
            respond(SyncResult(0, member.assignment))
        else:
            if member.sync_callback is not None:
                member.sync_callback(SyncResult(Code.REBALANCE_IN_PROGRESS))
            member.sync_callback = respond
            if member_id == self.leader:
                self.state, self.has_updates = State.STABLE, True
                for each_id, each in self.members.items():
                    each.assignment = assignments.get(each_id, b"")
                self._complete_syncs(0, now_s)

    def heartbeat(self, member_id: str, generation: int, now_s: float) -> int:
        """Record a member's heartbeat; tell it whether it must rejoin."""
        problem = self.validate_member(member_id, generation)
        if problem:
            return problem
        self.members[member_id].last_heartbeat_s = now_s
        return Code.REBALANCE_IN_PROGRESS if self.state is State.PREPARING else 0

    def leave(self, member_id: str, name: str | None, now_s: float) -> int:
        """Remove a member; a static member may be identified by its instance id alone."""
        if self._pending_ids.pop(member_id, None) is not None:
            return 0
        member_id = member_id or self._static_member_id(name) or ""
        problem = self.identify(member_id, name)
        if not problem:
            self._remove([member_id], now_s)
        return problem

    def subscribed_topics(self) -> set[str] | None:
        """All subscribed topics; None if a member does not use the consumer protocol."""
        topics: set[str] = set()
        for member in self.members.values():
            if (found := member.join_request.topics()) is None:
                return None
            topics |= found
        return topics

    def identify(self, member_id: str, name: str | None) -> int:
        """Check that a member exists, and still has its instance id; return an error code, or 0.

        A replaced static member must stop. If it joined again, the two would replace each other
        forever (KIP-345).
        """
        member = self.members.get(member_id)
        if member is not None and name in (None, member.join_request.name):
            return 0
        return (
            Code.FENCED_INSTANCE_ID if self.is_replaced(member_id, name) else Code.UNKNOWN_MEMBER_ID
        )

    def is_replaced(self, member_id: str, name: str | None) -> bool:
        """Whether another member has this instance id."""
        return self._static_member_id(name) not in (None, member_id)

    def validate_member(self, member_id: str, generation: int, name: str | None = None) -> int:
        """Validate a member id, generation and instance id; return an error code, or 0."""
        if problem := self.identify(member_id, name):
            return problem
        return 0 if generation == self.members[member_id].generation else Code.ILLEGAL_GENERATION

    # --- time ----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """The next deadline at which `tick` must run."""
        times = [member.expires_at() for member in self.members.values()]
        if self.state is State.PREPARING:
            times.append(self._deadline_s)
        return min([*times, *self._pending_ids.values()], default=float("inf"))

    def tick(self, now_s: float) -> None:
        """Remove members that are silent or do not rejoin or sync in time."""
        self._pending_ids = {
            each: until for each, until in self._pending_ids.items() if until > now_s
        }
        for member in self.members.values():
            if member.expires_at() <= now_s < member.sync_deadline_s and member.is_delayed():
                member.grace_until_s = backlog_grace_until(member.last_heartbeat_s, now_s)
        expired = [each for each, member in self.members.items() if member.expires_at() <= now_s]
        if expired:
            self._remove(expired, now_s)
        self._try_complete_join(now_s)

    def end(self, error: int = Code.NOT_COORDINATOR) -> None:
        """Fail all pending requests, because the coordinator or the group's type has changed."""
        for member_id, member in self.members.items():
            join_callback, member.join_callback = member.join_callback, None
            sync_callback, member.sync_callback = member.sync_callback, None
            if join_callback is not None:
                join_callback(JoinResult(error, member_id))
            if sync_callback is not None:
                sync_callback(SyncResult(error))
        self.members.clear()

    # --- rebalancing ---------------------------------------------------------------------------

    def _problem(self, join_request: JoinRequest) -> int:
        if not SESSION_S_MIN <= join_request.session_s <= SESSION_S_MAX:
            return Code.INVALID_SESSION_TIMEOUT
        others = [each for each in self.members if each != join_request.member_id]
        if len(others) >= MEMBERS_MAX:
            return Code.GROUP_MAX_SIZE_REACHED
        is_complete = join_request.protocols and join_request.kind
        if not is_complete or (others and join_request.kind != self.kind):
            return Code.INCONSISTENT_GROUP_PROTOCOL
        shared = self._common_protocols(others)
        return (
            0
            if not others or shared & set(join_request.protocols)
            else Code.INCONSISTENT_GROUP_PROTOCOL
        )

    def _common_protocols(self, member_ids: list[str]) -> set[str]:
        """The assignment protocols that all the given members support."""
        known = [set(self.members[each].join_request.protocols) for each in member_ids]
        return set.intersection(*known) if known else set()

    def _static_member_id(self, name: str | None) -> str | None:
        """The id of the static member with this instance id."""
        if name is None:
            return None
        return next(
            (each for each, one in self.members.items() if one.join_request.name == name), None
        )

    def _replace(
        self,
        old_id: str,
        join_request: JoinRequest,
        now_s: float,
        respond: Callable[[JoinResult], None],
        can_skip: bool,
    ) -> None:
        """Replace a static member with its restarted instance (KIP-345)."""
        old, new_id = self.members.pop(old_id), join_request.member_id
        if old.join_callback is not None:
            old.join_callback(JoinResult(Code.FENCED_INSTANCE_ID, old_id))
        if old.sync_callback is not None:
            old.sync_callback(SyncResult(Code.FENCED_INSTANCE_ID))
        member = self.members[new_id] = Member(join_request, now_s, self.generation)
        member.assignment = old.assignment
        if self.leader == old_id:
            self.leader = new_id
        if self.state is State.STABLE and join_request.has_same_subscription(old.join_request):
            self.has_updates = True
            # No rebalance is needed. A leader has to know its role, because it watches for added
            # partitions. An older client is told that another member leads, so that it assigns
            # nothing.
            if can_skip:
                respond(self._join_result(new_id)._replace(skips_assignment=self.leader == new_id))
            else:
                respond(JoinResult(0, new_id, self.generation, self.protocol, old_id))
            return
        member.join_callback = respond
        self._prepare_rebalance(now_s)
        self._try_complete_join(now_s)

    def _prepare_rebalance(self, now_s: float) -> None:
        """Start a rebalance, unless one is in progress."""
        if self.state is State.PREPARING:
            return
        if self.state is State.COMPLETING:
            self._complete_syncs(Code.REBALANCE_IN_PROGRESS, now_s)
        for member in self.members.values():
            member.sync_deadline_s = float("inf")
        first = self.state is State.EMPTY
        longest_s = max(
            (each.join_request.rebalance_s for each in self.members.values()), default=0.0
        )
        self._deadline_s = now_s + (INITIAL_REBALANCE_DELAY_S if first else longest_s)
        self._in_initial_delay = first
        self.state = State.PREPARING

    def _try_complete_join(self, now_s: float) -> None:
        """Complete the join phase if all members have joined or the deadline has passed."""
        if self.state is not State.PREPARING:
            return
        missing = [each for each, member in self.members.items() if member.join_callback is None]
        # Do not wait for issued member ids: they may never be used (librdkafka#5570).
        if now_s < self._deadline_s and (missing or self._in_initial_delay):
            return
        joined = [each for each, member in self.members.items() if member.join_callback is not None]
        for member_id in missing:  # a static member stays until its session expires (KIP-345)
            if self.members[member_id].join_request.name is None or not joined:
                del self.members[member_id]
        self.generation += 1
        if not self.members:
            self._become_empty()
            return
        if self.leader not in joined:
            self.leader = joined[0]
        self.protocol = self._select_protocol()
        self.state = State.COMPLETING
        # Heartbeats do not keep a member that never fetches its assignment (KAFKA-12890).
        requests = [each.join_request for each in self.members.values()]
        sync_deadline_s = now_s + max(each.rebalance_s or each.session_s for each in requests)
        for member_id, member in self.members.items():
            join_callback, member.join_callback = member.join_callback, None
            member.generation = self.generation
            if join_callback is not None:
                member.last_heartbeat_s, member.sync_deadline_s = now_s, sync_deadline_s
                join_callback(self._join_result(member_id))

    def _select_protocol(self) -> str:
        """The common assignment protocol that most members prefer."""
        shared = self._common_protocols(list(self.members))
        votes: dict[str, int] = {}
        for member in self.members.values():
            best = next(each for each in member.join_request.protocols if each in shared)
            votes[best] = votes.get(best, 0) + 1
        return max(votes, key=lambda each: votes[each])

    def _join_result(self, member_id: str) -> JoinResult:
        members: tuple[tuple[str, str | None, bytes], ...] = ()
        if member_id == self.leader:
            members = tuple(
                (each_id, each.join_request.name, each.join_request.protocols[self.protocol])
                for each_id, each in self.members.items()
            )
        return JoinResult(0, member_id, self.generation, self.protocol, self.leader, members)

    def _complete_syncs(self, error: int, now_s: float) -> None:
        for member in self.members.values():
            sync_callback, member.sync_callback = member.sync_callback, None
            if sync_callback is not None:
                member.last_heartbeat_s = now_s
                sync_callback(SyncResult(error, b"" if error else member.assignment))

    def _remove(self, member_ids: list[str], now_s: float) -> None:
        for member_id in member_ids:
            member = self.members.pop(member_id)
            if member.join_callback is not None:
                member.join_callback(JoinResult(Code.UNKNOWN_MEMBER_ID, member_id))
            if member.sync_callback is not None:
                member.sync_callback(SyncResult(Code.UNKNOWN_MEMBER_ID))
        if self.members:
            self._prepare_rebalance(now_s)
            self._try_complete_join(now_s)
        else:
            self.generation += 1
            self._become_empty()

    def _become_empty(self) -> None:
        self.state, self.protocol, self.leader, self.has_updates = State.EMPTY, "", "", True
