"""Members' connections, and their heartbeats that wait for an assignment change.

A coordinator may hold ten thousand heartbeats, so it keeps only the data for each response.
Heartbeats with nearly equal deadlines share a timer, a loop iteration and an encoded response.
"""

from __future__ import annotations

from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_broker.network.calls import Call, DeferredResponse, encode_generic
from streambus_broker.network.connection import response_frame
from streambus_protocol import ApiKey, encode_message

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from streambus_broker.network.connection import Connection
    from streambus_broker.security.principal import Principal
    from streambus_protocol import ErrorCode, GroupHeartbeatRequest, GroupHeartbeatResponse

_HEARTBEAT = ApiKey.GROUP_HEARTBEAT
_RESPONSE_KEY = attrgetter("version", "topics")
_STEP_S, _SHORT_STEP_S = 0.1, 0.005


def round_deadline(now_s: float, at_s: float) -> float:
    """Round a heartbeat's deadline down, so that similar deadlines can share a timer.

    The wait is shortened by at most one ninth.
    """
    if at_s - now_s < 9 * _SHORT_STEP_S:
        return at_s
    step_s = _STEP_S if at_s - now_s >= 10 * _STEP_S else _SHORT_STEP_S
    return at_s // step_s * step_s


class PendingHeartbeat:
    """One member's connection, and the heartbeat that waits on it.

    Attributes:
        group: The name of its group.
        member_id: The member's id.
        connection: The connection of the last heartbeat.
        waiting: The deferred response; None if no heartbeat is held. For a fast path heartbeat this
            is only the correlation id, which the connection counts as pending.
        deadline_s: The deadline for the response.
        held: The claims (partition assignments) that the member reported as owned.
        returning: The claims that the member is about to release.
        topics: Its subscription.
        validated_revision: The group's change counter (`Group.moves`) at the last heartbeat, if
            repeating that heartbeat would change nothing; otherwise -1.
        access_version: The server's access version at the last validated heartbeat.
        principal: The authenticated sender of the last validated heartbeat.
        version: The API version of the last validated heartbeat.
    """

    __slots__ = (
        "access_version",
        "connection",
        "deadline_s",
        "group",
        "held",
        "member_id",
        "principal",
        "returning",
        "topics",
        "validated_revision",
        "version",
        "waiting",
    )

    def __init__(self, group: str, member_id: str, connection: Connection) -> None:
        self.group = group
        self.member_id = member_id
        self.connection = connection
        self.waiting: DeferredResponse | int | None = None
        self.deadline_s = 0.0
        self.held: tuple[int, ...] = ()
        self.returning: tuple[int, ...] = ()
        self.topics: tuple[str, ...] = ()
        self.validated_revision = -1
        self.access_version = -1
        self.principal: Principal | None = None
        self.version = 0

    def mark_validated(self, call: Call, moves: int) -> None:
        """Record that a heartbeat was authorized and changed nothing; enables the fast path."""
        connection = call.connection
        if call.meter is None and connection.server.uses_fast_paths:
            self.validated_revision, self.principal = moves, connection.principal
            self.access_version, self.version = connection.server.access_version, call.version

    def is_validated(self, connection: Connection, version: int, moves: int) -> bool:
        """Whether a repeated heartbeat may skip validation and use the fast path.

        That requires that the cached checks are still valid, and that no heartbeat is waiting.
        """
        return (
            self.validated_revision == moves
            and self.connection is connection
            and self.version == version
            and self.waiting is None
            and self.access_version == connection.server.access_version
            and self.principal is connection.principal
        )

    def take(self) -> DeferredResponse | None:
        """Remove and return the deferred response; None if no heartbeat is held."""
        waiting, self.waiting = self.waiting, None
        if not isinstance(waiting, int):
            return waiting
        self.connection.pending -= 1  # `DeferredResponse` counts it again
        return DeferredResponse(
            Call(self.connection, _HEARTBEAT, self.version, waiting, b"", encode_generic)
        )


class PendingHeartbeats:
    """The pending heartbeats of one coordinator's members.

    Args:
        loop: The event loop.
        on_timeout: Called with each heartbeat that times out, and its deferred response.
        ready_response: Returns the response that ``on_timeout`` would send immediately for a
            subscription, or None. Repeated heartbeats receive it without a call to ``on_timeout``.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_timeout: Callable[[PendingHeartbeat, DeferredResponse], None],
        ready_response: Callable[[tuple[str, ...]], GroupHeartbeatResponse | None],
    ) -> None:
        self._loop = loop
        self._on_timeout = on_timeout
        self._ready_response = ready_response
        self._by_group: dict[str, dict[str, PendingHeartbeat]] = {}
        self._by_connection: dict[Connection, dict[PendingHeartbeat, None]] = {}
        self._by_deadline: dict[
            float, tuple[dict[PendingHeartbeat, None], asyncio.TimerHandle]
        ] = {}

    def find(self, group: str, member_id: str) -> PendingHeartbeat | None:
        """Look up a member's heartbeat state; None while the member has no connection."""
        heartbeats = self._by_group.get(group)
        return None if heartbeats is None else heartbeats.get(member_id)

    def register(
        self, group: str, heartbeat: GroupHeartbeatRequest, connection: Connection
    ) -> PendingHeartbeat:
        """Record a heartbeat, and drop the member's previous heartbeat if it is still held."""
        pending = self.find(group, heartbeat.member_id)
        if pending is not None and pending.connection is connection:
            self._drop(pending)
        else:
            if pending is not None:
                self.remove(pending)
            pending = PendingHeartbeat(group, heartbeat.member_id, connection)
            self._by_group.setdefault(group, {})[heartbeat.member_id] = pending
            self._by_connection.setdefault(connection, {})[pending] = None
        pending.held, pending.returning, pending.topics = (
            heartbeat.held,
            heartbeat.returning,
            heartbeat.topics,
        )
        pending.validated_revision = -1
        return pending

    def park(
        self,
        pending: PendingHeartbeat,
        waiting: DeferredResponse | int,
        now_s: float,
        wait_s: float,
    ) -> None:
        """Delay a heartbeat's response until `take` is called, for at most ``wait_s``."""
        deadline_s = round_deadline(now_s, now_s + wait_s)
        bucket = self._by_deadline.get(deadline_s)
        if bucket is None:
            bucket = self._by_deadline[deadline_s] = (
                {},
                self._loop.call_at(deadline_s, self._expire, deadline_s),
            )
        bucket[0][pending] = None
        pending.waiting, pending.deadline_s = waiting, deadline_s

    def take(self, pending: PendingHeartbeat) -> DeferredResponse | None:
        """Stop holding a heartbeat; return its deferred response, or None if none is held."""
        deferred = pending.take()
        if deferred is not None:
            heartbeats, timer = self._by_deadline[pending.deadline_s]
            del heartbeats[pending]
            if not heartbeats:
                timer.cancel()
                del self._by_deadline[pending.deadline_s]
        return deferred

    def remove(self, pending: PendingHeartbeat) -> None:
        """Remove the entry of a member that has left or reconnected."""
        self._drop(pending)
        of_group, of_connection = (
            self._by_group[pending.group],
            self._by_connection[pending.connection],
        )
        del of_group[pending.member_id], of_connection[pending]
        if not of_group:
            del self._by_group[pending.group]
        if not of_connection:
            del self._by_connection[pending.connection]

    def remove_connection(self, connection: Connection) -> list[PendingHeartbeat]:
        """Remove and return the entries of a closed connection."""
        heartbeats = list(self._by_connection.get(connection, ()))
        for pending in heartbeats:
            self.remove(pending)
        return heartbeats

    def refuse_all(self, code: ErrorCode, detail: str) -> None:
        """Refuse every waiting heartbeat."""
        for pending in [
            pending for heartbeats, _ in self._by_deadline.values() for pending in heartbeats
        ]:
            deferred = self.take(pending)
            if deferred is not None:
                deferred.respond_error(code, detail)

    def _drop(self, pending: PendingHeartbeat) -> None:
        deferred = self.take(pending)
        if deferred is not None:
            deferred.drop()

    def _expire(self, deadline_s: float) -> None:
        """Respond to the heartbeats whose deadline has passed."""
        heartbeats, _ = self._by_deadline.pop(deadline_s)
        for (version, topics), alike in groupby(heartbeats, _RESPONSE_KEY):
            response = self._ready_response(topics)
            body = None if response is None else encode_message(response, version)
            for pending in alike:
                waiting, connection = pending.waiting, pending.connection
                if body is not None and isinstance(waiting, int):
                    pending.waiting = None
                    connection.respond_deferred(response_frame(_HEARTBEAT, version, waiting, body))
                elif (deferred := pending.take()) is not None:
                    self._on_timeout(pending, deferred)
            connection.server.flush_soon()
