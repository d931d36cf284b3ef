"""Groups whose coordinator assigns the partitions (KIP-848): `group.protocol=consumer`.

Native groups work the same way, so KIP-848 members and native clients can share a group. Only the
messages differ: see `member_assignment`.

While a group has classic members, KIP-848 members are told to wait. So a rolling restart migrates
the group when its last classic member leaves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic import State
from streambus_broker.kafka.group.classic_requests import DirectHandler, NamedGroups
from streambus_broker.kafka.group.service import group_code
from streambus_broker.kafka.patterns import PatternError
from streambus_broker.kafka.topic_ids import names_by_id
from streambus_protocol import (
    ApiKey,
    ErrorCode,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    NamedTuple,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import consumer_group_describe, consumer_group_heartbeat

if TYPE_CHECKING:
    from streambus_broker.coordinators.shard import Group
    from streambus_broker.kafka.group.member_assignment import MemberAssignment, Partition
    from streambus_broker.kafka.group.service import KafkaGroup
    from streambus_broker.partitions.node import Node

_JOIN_EPOCH, _LEAVE_EPOCH, _STATIC_LEAVE_EPOCH = 0, -1, -2
INTERVAL_MS = 1000
"""The heartbeat interval; moving a partition takes two or three heartbeats."""
_UNIFORM, _RANGE = _ASSIGNORS = ("uniform", "range")
EPOCH_MAX = 2**31 - 1
_NO_TOPIC = ""
"""A placeholder topic name for an empty subscription."""
_CODES = {
    ErrorCode.UNKNOWN_MEMBER: KafkaErrorCode.UNKNOWN_MEMBER_ID,
    ErrorCode.DUPLICATE_MEMBER: KafkaErrorCode.UNRELEASED_INSTANCE_ID,
    ErrorCode.GROUP_NOT_EMPTY: KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS,  # retried
    ErrorCode.INVALID_REQUEST: KafkaErrorCode.INVALID_REQUEST,
}


class _Subscription(NamedTuple):
    """A member's group and topics, for authorisation."""

    group: str
    topics: tuple[str, ...]


class ConsumerHeartbeat(DirectHandler):
    """A member's heartbeat, which is answered with its assignment."""

    api = ApiKey.GROUP_HEARTBEAT

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = _Subscription(request.group_id, request.subscribed_topic_names or ())
        self._member_id = request.member_id
        self._group: KafkaGroup | None = None

    def serve(self, call: Any) -> Any:
        """Respond once the member's assignment is committed."""
        request, epoch = self.request, self.request.member_epoch
        if request.server_assignor not in (None, *_ASSIGNORS):
            return self.error_response(KafkaErrorCode.UNSUPPORTED_ASSIGNOR)
        group = self._group = self.groups.get_group(request.group_id)
        member_id = self._member_id = request.member_id or self.groups.new_member_id(call.client_id)
        if epoch == _STATIC_LEAVE_EPOCH:
            self.groups.expect_rejoin(group, member_id)
            return consumer_group_heartbeat.ConsumerGroupHeartbeatResponse(
                member_id=member_id, member_epoch=epoch
            )
        assignment = self.groups.assignment(group, member_id)
        was_partial, assignment.is_partial = assignment.is_partial, False
        if was_partial and epoch > _JOIN_EPOCH and request.rebalance_timeout_ms < 0:
            # Clients omit unchanged fields, and send all of them again after this error.
            self.groups.set_timeouts(group, member_id, assignment.rebalance_s)
            return self.error_response(KafkaErrorCode.NOT_COORDINATOR)
        if epoch == _JOIN_EPOCH:
            assignment.reset()
        self._update_member(assignment)
        try:
            topics = self._subscribed_topics(assignment, call)
        except PatternError as error:
            code = KafkaErrorCode.INVALID_REGULAR_EXPRESSION
            return self.error_response(code)._replace(error_message=str(error))
        names = names_by_id(self.node)
        if request.server_assignor is not None:
            self.groups.set_assignor(group, by_range=request.server_assignor == _RANGE)
        owned = request.topic_partitions
        owned = None if owned is None else {
            (names.get(bytes(topic.topic_id), ""), number)
            for topic in owned for number in topic.partitions
        }  # fmt: skip
        group.coordinator.heartbeat(
            call,
            GroupHeartbeatRequest(
                request.group_id, "consumer", member_id, int(self.groups.now_s * 1e6),
                epoch == _JOIN_EPOCH, epoch == _LEAVE_EPOCH, assignment.name, call.client_id,
                assignment.rack,
                topics, *assignment.epochs(owned), takes_more=True, busy_ms=0, wait_max_ms=0,
            ),
        )  # fmt: skip
        self.groups.set_timeouts(group, member_id, assignment.rebalance_s)
        return None

    def _update_member(self, assignment: MemberAssignment) -> None:
        """Copy the heartbeat's fields to the member's state; a None field means unchanged."""
        request = self.request
        if request.rebalance_timeout_ms >= 0:
            assignment.rebalance_s = request.rebalance_timeout_ms / 1000
        if request.instance_id is not None:
            assignment.name = request.instance_id
        if request.rack_id is not None:
            assignment.rack = request.rack_id or None
        if request.subscribed_topic_names is not None:
            assignment.topics = request.subscribed_topic_names
        if request.subscribed_topic_regex is not None:
            assignment.pattern = request.subscribed_topic_regex

    def _subscribed_topics(self, assignment: MemberAssignment, call: Any) -> tuple[str, ...]:
        """The names of the topics that a member reads now.

        Raises:
            PatternError: Its regular expression is invalid.
        """
        if not assignment.pattern:
            return assignment.topics or (_NO_TOPIC,)
        state, caller = self.node.state, call.connection.principal
        matching = (
            name
            for name in self.groups.matching_topics(assignment.pattern)
            if is_allowed(state, caller, "read", "topic", name)
        )
        return tuple(dict.fromkeys((*assignment.topics, *matching))) or (_NO_TOPIC,)

    def to_response(self, found: Any, throttle_ms: int) -> Any:
        """Build the response with the member's assignment."""
        if not isinstance(found, GroupHeartbeatResponse):
            return super().to_response(found, throttle_ms)
        group, epoch = self._group, self.request.member_epoch
        assert group is not None, "serve() must run first"
        response = consumer_group_heartbeat.ConsumerGroupHeartbeatResponse(
            throttle_ms, member_id=self._member_id, member_epoch=epoch
        )
        if epoch == _LEAVE_EPOCH:
            self.groups.drop_assignment(group, self._member_id)
            return response
        known = group.coordinator.shard.groups.get(group.name)
        request = self.request
        send_full = epoch == _JOIN_EPOCH or (
            request.topic_partitions is not None and request.rebalance_timeout_ms >= 0
        )
        assignment = self.groups.assignment(group, self._member_id)
        partitions = assignment.apply_response(found, wants_all=send_full)
        return response._replace(
            member_epoch=epoch_of(known),
            heartbeat_interval_ms=INTERVAL_MS,
            assignment=None if partitions is None else self._assignment(partitions),
        )

    def _assignment(self, partitions: frozenset[Partition]) -> consumer_group_heartbeat.Assignment:
        topics: dict[str, list[int]] = {}
        for name, number in sorted(partitions):
            topics.setdefault(name, []).append(number)
        known = self.node.state.topics
        return consumer_group_heartbeat.Assignment(
            tuple(
                consumer_group_heartbeat.TopicPartitions(known[name].topic_id, tuple(numbers))
                for name, numbers in topics.items()
                if name in known
            )
        )

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build the error response, with its message."""
        found = _CODES.get(ErrorCode(code)) or group_code(code)
        return self.error_response(found)._replace(error_message=detail)

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build the response for an error."""
        return consumer_group_heartbeat.ConsumerGroupHeartbeatResponse(error_code=code)


def epoch_of(group: Group | None) -> int:
    """The epoch reported to members: it rises whenever a partition changes its owner."""
    value = None if group is None else group.value
    return 1 if value is None else min(max(1, value.epoch), EPOCH_MAX)


class DescribeConsumerGroups(DirectHandler):
    """Describes the groups whose coordinator assigns the partitions."""

    api = ApiKey.DESCRIBE_GROUPS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups(tuple(request.group_ids))

    async def serve(self, call: Any) -> Any:
        """Describe each group."""
        del call
        groups = await self.describe_each(self.request.group_ids, self._describe_group)
        return consumer_group_describe.ConsumerGroupDescribeResponse(groups=groups)

    def _describe_group(self, name: str) -> consumer_group_describe.DescribedGroup:
        kind = consumer_group_describe.DescribedGroup
        try:
            group = self.groups.get_group(name)
        except RefusedError as error:
            return kind(group_code(error.code), error.detail, name)
        known = group.coordinator.shard.groups.get(name)
        if known is None or not known.members:  # tools then fall back to DescribeGroups
            detail = f"group {name!r} has no members that use server-side assignment"
            return kind(KafkaErrorCode.GROUP_ID_NOT_FOUND, detail, name)
        if not self._may_see_topics(known):  # KAFKA-18813
            detail = f"group {name!r} reads a topic that you may not see"
            return kind(KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED, detail, name)
        epoch = epoch_of(known)
        sessions = group.coordinator.sessions(name)
        state = "Reconciling" if sessions.revocation_deadlines else State.STABLE
        return kind(
            0, None, name, state, epoch, epoch,
            _RANGE if sessions.uses_range_assignor else _UNIFORM,
            tuple(self._member(known, member_id, epoch) for member_id in known.members),
        )  # fmt: skip

    def _may_see_topics(self, group: Group) -> bool:
        """Whether the caller may see every topic that a member reads, or subscribes to."""
        topics = {topic for member in group.members.values() for topic in member.topics}
        topics |= {claim.topic for claim in group.claims.values() if claim.owner in group.members}
        state = self.node.state
        return all(is_allowed(state, self.caller, "describe", "topic", each) for each in topics)

    def _member(self, group: Group, member_id: str, epoch: int) -> consumer_group_describe.Member:
        member = group.members[member_id]
        topics: dict[str, list[int]] = {}
        for partition_id in group.owned.get(member_id, ()):
            claim = group.claims[partition_id]
            topics.setdefault(claim.topic, []).append(claim.partition)
        known = self.node.state.topics
        assignment = consumer_group_describe.Assignment(
            tuple(
                consumer_group_describe.TopicPartitions(
                    known[name].topic_id, name, tuple(sorted(numbers))
                )
                for name, numbers in topics.items()
                if name in known
            )
        )
        return consumer_group_describe.Member(
            member_id, member.name, member.rack, epoch, member.client_id, member.host,
            member.topics, None, assignment, assignment, member_type=1,
        )  # fmt: skip

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every group."""
        kind = consumer_group_describe.DescribedGroup
        groups = tuple(kind(code, group_id=name) for name in self.request.group_ids)
        return consumer_group_describe.ConsumerGroupDescribeResponse(groups=groups)
