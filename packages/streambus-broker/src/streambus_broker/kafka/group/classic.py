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

import struct
from enum import StrEnum
from typing import TYPE_CHECKING, Self

from streambus_broker.coordinators.entries import ClassicMember, ClassicValue
from streambus_protocol import NamedTuple
from streambus_protocol.kafka import KafkaErrorCode as Code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

FIRST_WAIT_S = 0.2
"""The initial rebalance delay: how long a new group waits for more members."""
SESSION_S_MIN, SESSION_S_MAX = 0.1, 1800.0
MEMBERS_MAX = 10_000


class State(StrEnum):
    """A group's state, under the names that Kafka's tools show."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


class Joined(NamedTuple):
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


class Synced(NamedTuple):
    """The result of SyncGroup."""

    error: int
    assignment: bytes = b""


class Joining(NamedTuple):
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

    def topics(self) -> set[str] | None:
        """The subscribed topics; None if the member does not use the consumer protocol."""
        if self.kind != "consumer":
            return None
        # Every subscription format starts with its version number, followed by the topics.
        metadata, at, topics = bytes(next(iter(self.protocols.values()))), 6, set()
        try:
            for _ in range(struct.unpack_from(">2xI", metadata)[0]):
                (size,) = struct.unpack_from(">H", metadata, at)
                at += 2 + size
                topics.add(metadata[at - size : at].decode())
        except (struct.error, UnicodeDecodeError):
            return None
        return topics

    def wants_the_same(self, other: Joining) -> bool:
        """Whether a restarted member can keep its predecessor's assignment.

        A consumer's metadata cannot be compared byte for byte, because it includes the owned
        partitions, which the consumer forgets on restart.
        """
        topics = self.topics()
        if topics is None:
            return self.protocols == other.protocols
        return list(self.protocols) == list(other.protocols) and topics == other.topics()


class Member:
    """A member: its request to join, its last contact, and its pending requests."""

    def __init__(self, join_request: Joining, now_s: float) -> None:
        self.join_request = join_request
        self.heard_s = now_s
        self.assignment = b""
        self.joins: Callable[[Joined], None] | None = None
        self.syncs: Callable[[Synced], None] | None = None

    def dies_at(self) -> float:
        """When the member expires; it does not expire while it waits for a response."""
        waits = self.joins is not None or self.syncs is not None
        return float("inf") if waits else self.heard_s + self.join_request.session_s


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

    def __init__(self) -> None:
        self.state = State.EMPTY
        self.kind = ""
        self.generation = 0
        self.protocol = ""
        self.leader = ""
        self.members: dict[str, Member] = {}
        self.has_updates = False
        self._pending_ids: dict[str, float] = {}  # issued member ids and their expiry times
        self._deadline_s = 0.0
        self._waits_for_more = False

    @classmethod
    def restored(cls, kind: str, last: ClassicValue, now_s: float) -> Self:
        """Restore the last stored generation; each member gets a full session timeout."""
        group = cls()
        group.state, group.kind = State.STABLE, kind
        group.generation, group.protocol, group.leader, members = last
        for member_id, name, client_id, host, session_ms, rebalance_ms, protocols, part in members:
            join_request = Joining(
                member_id, name, client_id, host, session_ms / 1000, rebalance_ms / 1000, kind,
                dict(protocols),
            )  # fmt: skip
            group.members[member_id] = Member(join_request, now_s)
            group.members[member_id].assignment = part
        return group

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
        join_request: Joining,
        now_s: float,
        response: Callable[[Joined], None],
        *,
        new_id: str,
        asks_twice: bool,
        can_skip: bool = False,
    ) -> None:
        """Handle JoinGroup; the response is sent once all members have joined.

        Args:
            join_request: the member's request to join.
            now_s: the current time.
            response: called exactly once, with the result.
            new_id: an unused id, for a new member.
            asks_twice: whether a new member first gets its id, and then joins with it (KIP-394). A
                client that never reads the response then leaves no ghost member.
            can_skip: whether the client can lead without assigning partitions (KIP-814).
        """
        member_id = join_request.member_id
        problem = self._problem(join_request)
        if problem:
            response(Joined(problem, member_id))
            return
        duplicate = self._named(join_request.name)
        if duplicate is not None and duplicate != member_id:
            if member_id:
                response(Joined(Code.FENCED_INSTANCE_ID, member_id))
                return
            self._replace(
                duplicate, join_request._replace(member_id=new_id), now_s, response, can_skip
            )
            return
        if not member_id:
            if asks_twice and join_request.name is None:
                self._pending_ids[new_id] = now_s + join_request.session_s
                response(Joined(Code.MEMBER_ID_REQUIRED, new_id))
                return
            member_id = new_id
        elif member_id not in self.members and self._pending_ids.pop(member_id, None) is None:
            response(Joined(Code.UNKNOWN_MEMBER_ID, member_id))
            return
        join_request = join_request._replace(member_id=member_id)
        known = self.members.get(member_id)
        same = known is not None and known.join_request.protocols == join_request.protocols
        if known is not None and same and member_id != self.leader and self.state is State.STABLE:
            known.heard_s = now_s  # its last response was lost; nothing has changed
            response(self._reported(member_id))
            return
        if known is not None and same and self.state is State.COMPLETING:
            known.heard_s = now_s
            response(self._reported(member_id))
            return
        self.kind = join_request.kind
        if known is None:
            known = self.members[member_id] = Member(join_request, now_s)
        elif known.joins is not None:  # an unanswered request would keep its connection forever
            known.joins(Joined(Code.REBALANCE_IN_PROGRESS, member_id))
        known.join_request, known.heard_s, known.joins = join_request, now_s, response
        self._prepare(now_s)
        self._try_to_complete(now_s)

    def sync(
        self,
        member_id: str,
        generation: int,
        assignments: Mapping[str, bytes],
        now_s: float,
        response: Callable[[Synced], None],
    ) -> None:
        """Handle SyncGroup; the response is sent once the leader has sent the assignment."""
        problem = self.check(member_id, generation)
        if problem:
            response(Synced(problem))
            return
        member = self.members[member_id]
        member.heard_s = now_s
        if self.state is State.PREPARING:
            response(Synced(Code.REBALANCE_IN_PROGRESS))
        elif self.state is State.STABLE:
            response(Synced(0, member.assignment))
        else:
            if member.syncs is not None:
                member.syncs(Synced(Code.REBALANCE_IN_PROGRESS))
            member.syncs = response
            if member_id == self.leader:
                self.state, self.has_updates = State.STABLE, True
                for each_id, each in self.members.items():
                    each.assignment = assignments.get(each_id, b"")
                self._complete_syncs(0, now_s)

    def heartbeat(self, member_id: str, generation: int, now_s: float) -> int:
        """Record a member's heartbeat; tell it whether it must rejoin."""
        problem = self.check(member_id, generation)
        if problem:
            return problem
        self.members[member_id].heard_s = now_s
        return Code.REBALANCE_IN_PROGRESS if self.state is State.PREPARING else 0

    def leave(self, member_id: str, name: str | None, now_s: float) -> int:
        """Remove a member; a static member may be identified by its instance id alone."""
        found = self._named(name) if name is not None and not member_id else member_id
        if found is None or (found not in self.members and found not in self._pending_ids):
            return Code.UNKNOWN_MEMBER_ID
        self._pending_ids.pop(found, None)
        if found in self.members:
            self._remove([found], now_s)
        return 0

    def subscribed_topics(self) -> set[str] | None:
        """All subscribed topics; None if a member does not use the consumer protocol."""
        topics: set[str] = set()
        for member in self.members.values():
            if (found := member.join_request.topics()) is None:
                return None
            topics |= found
        return topics

    def is_replaced(self, member_id: str, name: str | None) -> bool:
        """Whether another member has taken over this instance id (KIP-345).

        The replaced member must stop. If it joined again, the two would replace each other forever.
        """
        return member_id not in self.members and self._named(name) is not None

    def check(self, member_id: str, generation: int) -> int:
        """Validate a member id and generation; return an error code, or 0."""
        if member_id not in self.members:
            return Code.UNKNOWN_MEMBER_ID
        return 0 if generation == self.generation else Code.ILLEGAL_GENERATION

    # --- time ----------------------------------------------------------------------------------

    def next_due(self) -> float:
        """The next deadline at which `tick` must run."""
        times = [member.dies_at() for member in self.members.values()]
        if self.state in (State.PREPARING, State.COMPLETING):
            times.append(self._deadline_s)
        return min([*times, *self._pending_ids.values()], default=float("inf"))

    def tick(self, now_s: float) -> None:
        """Remove members that are silent or do not rejoin or sync in time."""
        self._pending_ids = {
            each: until for each, until in self._pending_ids.items() if until > now_s
        }
        silent = [each for each, member in self.members.items() if member.dies_at() <= now_s]
        if self.state is State.COMPLETING and self._deadline_s <= now_s:  # KAFKA-12890: no sync
            silent = [each for each, member in self.members.items() if member.syncs is None]
        if silent:
            self._remove(silent, now_s)
        self._try_to_complete(now_s)

    def end(self) -> None:
        """Fail all pending requests: this broker is no longer the coordinator."""
        for member_id, member in self.members.items():
            joins, member.joins = member.joins, None
            syncs, member.syncs = member.syncs, None
            if joins is not None:
                joins(Joined(Code.NOT_COORDINATOR, member_id))
            if syncs is not None:
                syncs(Synced(Code.NOT_COORDINATOR))
        self.members.clear()

    # --- rebalancing ---------------------------------------------------------------------------

    def _problem(self, join_request: Joining) -> int:
        if not SESSION_S_MIN <= join_request.session_s <= SESSION_S_MAX:
            return Code.INVALID_SESSION_TIMEOUT
        others = [each for each in self.members if each != join_request.member_id]
        if len(others) >= MEMBERS_MAX:
            return Code.GROUP_MAX_SIZE_REACHED
        if not join_request.protocols or (others and join_request.kind != self.kind):
            return Code.INCONSISTENT_GROUP_PROTOCOL
        shared = self._shared(others)
        return (
            0
            if not others or shared & set(join_request.protocols)
            else Code.INCONSISTENT_GROUP_PROTOCOL
        )

    def _shared(self, member_ids: list[str]) -> set[str]:
        """The assignment protocols that all the given members support."""
        known = [set(self.members[each].join_request.protocols) for each in member_ids]
        return set.intersection(*known) if known else set()

    def _named(self, name: str | None) -> str | None:
        """The id of the static member with this instance id."""
        if name is None:
            return None
        return next(
            (each for each, one in self.members.items() if one.join_request.name == name), None
        )

    def _replace(
        self,
        old_id: str,
        join_request: Joining,
        now_s: float,
        response: Callable[[Joined], None],
        can_skip: bool,
    ) -> None:
        """Replace a static member with its restarted instance (KIP-345)."""
        old, new_id = self.members.pop(old_id), join_request.member_id
        if old.joins is not None:
            old.joins(Joined(Code.FENCED_INSTANCE_ID, old_id))
        if old.syncs is not None:
            old.syncs(Synced(Code.FENCED_INSTANCE_ID))
        member = self.members[new_id] = Member(join_request, now_s)
        member.assignment = old.assignment
        if self.leader == old_id:
            self.leader = new_id
        if self.state is State.STABLE and join_request.wants_the_same(old.join_request):
            self.has_updates = True
            # No rebalance is needed. A leader has to know its role, because it watches for added
            # partitions. An older client is told that another member leads, so that it assigns
            # nothing.
            if can_skip:
                response(self._reported(new_id)._replace(skips_assignment=self.leader == new_id))
            else:
                response(Joined(0, new_id, self.generation, self.protocol, old_id))
            return
        member.joins = response
        self._prepare(now_s)
        self._try_to_complete(now_s)

    def _prepare(self, now_s: float) -> None:
        """Start a rebalance, unless one is in progress."""
        if self.state is State.PREPARING:
            return
        if self.state is State.COMPLETING:
            self._complete_syncs(Code.REBALANCE_IN_PROGRESS, now_s)
        first = self.state is State.EMPTY
        longest_s = max(
            (each.join_request.rebalance_s for each in self.members.values()), default=0.0
        )
        self._deadline_s = now_s + (FIRST_WAIT_S if first else longest_s)
        self._waits_for_more = first
        self.state = State.PREPARING

    def _try_to_complete(self, now_s: float) -> None:
        """Complete the join phase if all members have joined or the deadline has passed."""
        if self.state is not State.PREPARING:
            return
        missing = [each for each, member in self.members.items() if member.joins is None]
        # Do not wait for issued member ids: they may never be used (librdkafka#5570).
        if now_s < self._deadline_s and (missing or self._waits_for_more):
            return
        for member_id in missing:
            del self.members[member_id]
        self.generation += 1
        if not self.members:
            self._become_empty()
            return
        if self.leader not in self.members:
            self.leader = next(iter(self.members))
        self.protocol = self._chosen()
        self.state = State.COMPLETING
        wait_limit_s = (
            max(one.join_request.rebalance_s, one.join_request.session_s)
            for one in self.members.values()
        )
        self._deadline_s = now_s + max(wait_limit_s)
        for member_id, member in self.members.items():
            joins, member.joins = member.joins, None
            member.heard_s = now_s
            if joins is not None:
                joins(self._reported(member_id))

    def _chosen(self) -> str:
        """The common assignment protocol that most members prefer."""
        shared = self._shared(list(self.members))
        votes: dict[str, int] = {}
        for member in self.members.values():
            best = next(each for each in member.join_request.protocols if each in shared)
            votes[best] = votes.get(best, 0) + 1
        return max(votes, key=lambda each: votes[each])

    def _reported(self, member_id: str) -> Joined:
        members: tuple[tuple[str, str | None, bytes], ...] = ()
        if member_id == self.leader:
            members = tuple(
                (each_id, each.join_request.name, each.join_request.protocols[self.protocol])
                for each_id, each in self.members.items()
            )
        return Joined(0, member_id, self.generation, self.protocol, self.leader, members)

    def _complete_syncs(self, error: int, now_s: float) -> None:
        for member in self.members.values():
            syncs, member.syncs = member.syncs, None
            if syncs is not None:
                member.heard_s = now_s
                syncs(Synced(error, b"" if error else member.assignment))

    def _remove(self, member_ids: list[str], now_s: float) -> None:
        for member_id in member_ids:
            member = self.members.pop(member_id)
            if member.joins is not None:
                member.joins(Joined(Code.UNKNOWN_MEMBER_ID, member_id))
            if member.syncs is not None:
                member.syncs(Synced(Code.UNKNOWN_MEMBER_ID))
        if self.members:
            self._prepare(now_s)
            self._try_to_complete(now_s)
        else:
            self.generation += 1
            self._become_empty()

    def _become_empty(self) -> None:
        self.state, self.protocol, self.leader, self.has_updates = State.EMPTY, "", "", True
