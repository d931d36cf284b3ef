"""Handlers for JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.group.classic import JoinRequest, JoinResult, State, SyncResult
from streambus_broker.kafka.group.service import group_code
from streambus_broker.kafka.translation import Translation
from streambus_broker.network.calls import DeferredResponse, TimeSlice
from streambus_protocol import ApiKey, NamedTuple
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import heartbeat, join_group, leave_group, sync_group

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_broker.kafka.group.classic import ClassicGroup
    from streambus_broker.kafka.group.service import KafkaGroups
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.pipeline import Pipeline
    from streambus_protocol import ErrorCode

_REBALANCE_TIMEOUT_VERSION = 1
_MEMBER_ID_REQUIRED_VERSION = 4
_SKIP_ASSIGNMENT_VERSION = 9
_BATCH_LEAVE_VERSION = 3
_PROTOCOL_TYPE_FROM = 7


class NamedGroups(NamedTuple):
    """The groups of a request, for authorization; None means all groups."""

    groups: tuple[str, ...] | None


class DirectHandler(Translation):
    """A request that the Kafka listener serves itself, without a native handler.

    Attributes:
        groups: The Kafka groups that this broker coordinates; set before `serve` is called.
        pipeline: Authorises and audits the request's changes; set before `serve` is called.
    """

    api = ApiKey.COMMIT_OFFSETS
    groups: KafkaGroups
    pipeline: Pipeline

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups((getattr(request, "group_id", ""),))

    def serve(self, call: Any) -> Any:
        """Return Kafka's response, or None if it is deferred.

        Raises:
            RefusedError: This broker does not coordinate the group.
        """
        raise NotImplementedError

    def to_response(self, found: Any, throttle_ms: int) -> tuple[Any, ...]:
        """Add the throttle time; the response needs no translation."""
        response: tuple[Any, ...] = found
        if throttle_ms:
            response = found._replace(throttle_time_ms=throttle_ms)
        return response

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build an error response for the whole request."""
        del detail
        return self.error_response(group_code(code))

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build an error response."""
        raise NotImplementedError

    async def describe_each(
        self, names: Iterable[str], describe: Callable[[str], Any]
    ) -> tuple[Any, ...]:
        """Call ``describe`` to describe each group, yielding to the event loop between groups."""
        requested = self.request.include_authorized_operations
        groups, turn = [], TimeSlice(self.node.server, self.node.steady_s)
        for name in names:
            await turn.yield_if_expired()
            operations = self.authorized_operations("group", name, asked=requested)
            groups.append(describe(name)._replace(authorized_operations=operations))
        return tuple(groups)


class JoinGroup(DirectHandler):
    """Handles JoinGroup: adds a new member to a classic group, or lets a member rejoin."""

    def serve(self, call: Any) -> Any:
        """Respond when all members have joined."""
        request, groups = self.request, self.groups
        group = groups.get_group(request.group_id)
        known = group.coordinator.shard.groups.get(group.name)
        if known is not None and known.members:  # the group uses server-side assignment
            return self.error_response(KafkaErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        rebalance_ms = request.rebalance_timeout_ms
        if self.version < _REBALANCE_TIMEOUT_VERSION:
            rebalance_ms = request.session_timeout_ms
        client_id = call.client_id
        join_request = JoinRequest(
            request.member_id,
            request.group_instance_id,
            client_id,
            call.connection.address,
            request.session_timeout_ms / 1000,
            max(rebalance_ms, 0) / 1000,
            request.protocol_type,
            {one.name: one.metadata for one in request.protocols},
        )
        deferred = DeferredResponse(call)
        group.classic.join(
            join_request,
            groups.now_s,
            partial(self._notify, deferred, group.classic),
            new_id=groups.new_member_id(client_id),
            asks_twice=self.version >= _MEMBER_ID_REQUIRED_VERSION,
            can_skip=self.version >= _SKIP_ASSIGNMENT_VERSION,
        )
        groups.on_group_changed(group)
        return None

    def _notify(
        self, deferred: DeferredResponse, classic: ClassicGroup, joined: JoinResult
    ) -> None:
        response = self._build_response(joined, classic.kind)
        if joined.error or not (classic.has_updates and classic.state is State.STABLE):
            deferred.respond(response)
            return
        # A static member has a new id. A coordinator that does not know the id would fence it.
        unknown = self.error_response(KafkaErrorCode.COORDINATOR_NOT_AVAILABLE)
        self.groups.when_stored(
            lambda problem: deferred.respond(response if problem is None else unknown)
        )

    def _build_response(self, joined: JoinResult, kind: str) -> join_group.JoinGroupResponse:
        return join_group.JoinGroupResponse(
            error_code=joined.error,
            generation_id=joined.generation,
            protocol_type=kind,
            protocol_name=joined.protocol,
            leader=joined.leader,
            skip_assignment=joined.skips_assignment,
            member_id=joined.member_id,
            members=tuple(join_group.JoinGroupResponseMember(*one) for one in joined.members),
        )

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build an error response."""
        return join_group.JoinGroupResponse(error_code=code, member_id=self.request.member_id)


class SyncGroup(DirectHandler):
    """Handles SyncGroup: distributes the group leader's assignment to the members."""

    def serve(self, call: Any) -> Any:
        """Respond once the leader has sent the assignment."""
        request = self.request
        group = self.groups.get_group(request.group_id)
        if group.classic.is_replaced(request.member_id, request.group_instance_id):
            return self.error_response(KafkaErrorCode.FENCED_INSTANCE_ID)
        classic = group.classic
        if request.protocol_name not in (None, classic.protocol) and classic.protocol:
            return self.error_response(KafkaErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        deferred = DeferredResponse(call)
        classic.sync(
            request.member_id,
            request.generation_id,
            {one.member_id: one.assignment for one in request.assignments},
            self.groups.now_s,
            partial(self._notify, deferred, classic.kind, classic.protocol),
        )
        self.groups.on_group_changed(group)
        return None

    def _notify(
        self, deferred: DeferredResponse, kind: str, protocol: str, synced: SyncResult
    ) -> None:
        response = sync_group.SyncGroupResponse(
            error_code=synced.error,
            protocol_type=kind,
            protocol_name=protocol,
            assignment=synced.assignment,
        )
        if synced.error:
            deferred.respond(response)
            return
        unknown = self.error_response(KafkaErrorCode.COORDINATOR_NOT_AVAILABLE)
        self.groups.when_stored(
            lambda problem: deferred.respond(response if problem is None else unknown)
        )

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build an error response."""
        if code is KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS:  # the rebalance is lost
            code = KafkaErrorCode.REBALANCE_IN_PROGRESS
        return sync_group.SyncGroupResponse(error_code=code)


class Heartbeat(DirectHandler):
    """Keeps a member's session alive."""

    def serve(self, call: Any) -> Any:
        """Tell the member whether it must rejoin."""
        del call
        request = self.request
        group = self.groups.get_group(request.group_id)
        if group.classic.is_replaced(request.member_id, request.group_instance_id):
            return self.error_response(KafkaErrorCode.FENCED_INSTANCE_ID)
        code = group.classic.heartbeat(request.member_id, request.generation_id, self.groups.now_s)
        return heartbeat.HeartbeatResponse(error_code=code)

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build an error response."""
        if code is KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS:  # fatal to Java's consumer
            code = KafkaErrorCode.NONE
        return heartbeat.HeartbeatResponse(error_code=code)


class LeaveGroup(DirectHandler):
    """Removes members from their group."""

    def serve(self, call: Any) -> Any:
        """Remove the members, and rebalance."""
        del call
        request, now_s = self.request, self.groups.now_s
        group = self.groups.get_group(request.group_id)
        if self.version < _BATCH_LEAVE_VERSION:
            code = group.classic.leave(request.member_id, None, now_s)
            self.groups.on_group_changed(group)
            return leave_group.LeaveGroupResponse(error_code=code)
        responses = tuple(
            leave_group.MemberResponse(
                one.member_id,
                one.group_instance_id,
                group.classic.leave(one.member_id, one.group_instance_id, now_s),
            )
            for one in request.members
        )
        self.groups.on_group_changed(group)
        return leave_group.LeaveGroupResponse(members=responses)

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build an error response."""
        return leave_group.LeaveGroupResponse(error_code=code)
