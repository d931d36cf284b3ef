"""Reserves a member for a suspect's last attempt, so that no other record can make it fail.

Rules:
    1. A leader with an isolated record reserves each member that fetches its partition. A reserved
       member gets no records of that queue from any broker.
    2. The first of them that holds no lock at any broker gets the record. Its reservation lasts
       until the attempt ends; those of the others end at once.
    3. A leader asks the brokers in the order of their ids, and stops at the first that has reserved
       the member for another leader. So two leaders never wait for each other.
    4. A reservation is a lease, and a broker that does not respond is skipped. So a failed broker
       stops neither the member nor the record.
    5. For each record, the leader waits for one busy member, and for one more every minute. The
       others continue, and are asked again every second. So a record does not stop all members.

The members take no part in this, so it holds for Kafka's clients too.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from streambus_broker.config.features import Feature
from streambus_broker.network.peers import PeerError
from streambus_protocol import ReserveMemberRequest, ReserveMemberResponse

if TYPE_CHECKING:
    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.node import Node
    from streambus_broker.queues.partition import SharePartition
    from streambus_broker.queues.sessions import Session
    from streambus_broker.quorum.raft_transport import RaftTransport

MemberKey = tuple[str, str]
"""A group and a member id."""

_LEASE_MS = 3_000
_TIMEOUT_S = 1.0
_ASK_AGAIN_S = 1.0
_NEXT_MEMBER_S = 60.0
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.005, 0.25
_SKIPPED = ReserveMemberResponse(is_granted=True, holds_locks=False)


@dataclass(slots=True, eq=False)
class _Reservation:
    """This broker's reservation of a member.

    Attributes:
        partitions: The partitions of the member's latest fetch.
        active_s: When the member last fetched, or held a lock.
        began_s: When the reservation began.
    """

    partitions: list[SharePartition]
    active_s: float
    began_s: float


class Reservations:
    """Both ends of RESERVE_MEMBER."""

    def __init__(self, node: Node, transport: RaftTransport, jobs: Jobs) -> None:
        self._node = node
        self._transport = transport
        self._jobs = jobs
        self._sessions = WeakValueDictionary[MemberKey, "Session"]()
        self._own: dict[Session, _Reservation] = {}
        self._leases: dict[MemberKey, tuple[int, asyncio.TimerHandle]] = {}  # with their leader

    def register(self, member: MemberKey, session: Session) -> None:
        """Note a member's current session."""
        self._sessions[member] = session

    def admits(self, member: MemberKey, session: Session, partitions: list[SharePartition]) -> bool:
        """Whether a fetch may acquire records now; reserves the member if a partition needs it."""
        if (own := self._own.get(session)) is not None:
            own.partitions, own.active_s = partitions, self._node.loop.time()
            return session.is_reserved and not session.holds_suspect
        has_isolated = any(each.isolated_count for each in partitions)
        if has_isolated and (now_s := self._node.loop.time()) >= session.reservable_s:
            self._own[session] = own = _Reservation(partitions, now_s, now_s)
            self._jobs.spawn(self._keep(member, session, own))
            return False
        return not self.is_reserved_elsewhere(member)

    def is_reserved_elsewhere(self, member: MemberKey) -> bool:
        """Whether another leader has reserved a member."""
        return member in self._leases and self._leases[member][0] != self._node.config.node_id

    # --- the leader of an isolated record ------------------------------------------------------

    async def _keep(self, member: MemberKey, session: Session, own: _Reservation) -> None:
        """Obtain and renew a reservation while it is needed."""
        pause_s = _PAUSE_S_MIN
        session.acknowledged = acknowledged = asyncio.Event()
        try:
            while self._is_needed(session, own):
                acknowledged.clear()
                if not await self._reserve(member) or session.holds_locks:
                    own.active_s = self._node.loop.time()
                    if not session.is_reserved and self._has_enough_members_before(own):
                        session.reservable_s = own.active_s + _ASK_AGAIN_S
                        break
                elif not session.is_reserved:
                    session.is_reserved = True
                    session.wake()
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await acknowledged.wait()
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
            session.is_reserved = False
            # A closed member may be crashing, and must not get another leader's isolated record.
            for broker_id in () if session.is_closed else self._broker_ids():
                await self._ask(broker_id, member, 0)
        finally:
            del self._own[session]
            session.is_reserved, session.acknowledged = False, None
        session.wake()

    def _is_needed(self, session: Session, own: _Reservation) -> bool:
        if session.is_reserved and session.holds_suspect:
            return True
        is_active = self._node.loop.time() - own.active_s < _LEASE_MS / 1000
        return (
            is_active
            and not session.is_closed
            and any(each.isolated_count for each in own.partitions)
        )

    def _has_enough_members_before(self, own: _Reservation) -> bool:
        """Whether earlier reservations will take all isolated records of a member's partitions."""
        wanted = {each for each in own.partitions if each.isolated_count}
        waiting = sum(
            own.active_s - other.began_s < _NEXT_MEMBER_S
            and not session.holds_suspect
            and wanted.issubset(other.partitions)
            for session, other in takewhile(lambda item: item[1] is not own, self._own.items())
        )
        return waiting >= sum(each.isolated_count for each in wanted)

    async def _reserve(self, member: MemberKey) -> bool:
        """Return whether all brokers have reserved the member, and it has no lock at the others."""
        is_idle = True
        for broker_id in self._broker_ids():
            response = await self._ask(broker_id, member, _LEASE_MS)
            if not response.is_granted:
                return False
            is_idle &= not response.holds_locks or broker_id == self._node.config.node_id
        return is_idle

    def _broker_ids(self) -> list[int]:
        state = self._node.state
        if state.cluster.level < Feature.MEMBER_RESERVATIONS.level:
            return []
        return sorted(each.broker_id for each in state.brokers.values() if not each.fenced)

    async def _ask(self, broker_id: int, member: MemberKey, lease_ms: int) -> ReserveMemberResponse:
        request = ReserveMemberRequest(self._node.config.node_id, *member, lease_ms)
        with suppress(PeerError):
            return await self._transport.request(
                broker_id, request, ReserveMemberResponse, _TIMEOUT_S, self.serve
            )
        return _SKIPPED

    # --- every broker --------------------------------------------------------------------------

    async def serve(self, request: ReserveMemberRequest) -> ReserveMemberResponse:
        """Handle RESERVE_MEMBER."""
        member = request.group, request.member_id
        leader, timer = self._leases.get(member, (request.broker_id, None))
        if is_granted := leader == request.broker_id:
            if timer is not None:
                timer.cancel()
            timer = self._node.loop.call_later(request.lease_ms / 1000, self._end_lease, member)
            self._leases[member] = leader, timer
        session = self._sessions.get(member)
        return ReserveMemberResponse(is_granted, session is not None and session.holds_locks)

    def _end_lease(self, member: MemberKey) -> None:
        del self._leases[member]
        if (session := self._sessions.get(member)) is not None:
            session.wake()
