"""Handlers for DescribeGroups, ListGroups, DeleteGroups and OffsetDelete."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.coordinators.entries import OffsetUpdate
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic import ClassicGroup, State
from streambus_broker.kafka.group.classic_requests import DirectHandler, NamedGroups
from streambus_broker.kafka.group.service import group_code
from streambus_broker.network.calls import TimeSlice
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import NO_OFFSET, AlterGroupRequest, ApiKey, GroupOffset
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import (
    delete_groups,
    describe_groups,
    list_groups,
    offset_delete,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.network.steps import Steps
    from streambus_broker.partitions.node import Node

_CONSUMER = "consumer"
_CLASSIC_TYPE, _CONSUMER_TYPE = "Classic", "Consumer"
"""Kafka's group types: Classic uses client-side assignment, Consumer server-side assignment."""
_DEAD = "Dead"
_NOT_FOUND_VERSION = 6


class DescribeGroups(DirectHandler):
    """Describes groups and their members."""

    api = ApiKey.DESCRIBE_GROUPS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups(tuple(request.groups))

    async def serve(self, call: Any) -> Any:
        """Describe each group."""
        del call
        groups = await self.describe_each(self.request.groups, self._describe_group)
        return describe_groups.DescribeGroupsResponse(groups=groups)

    def _describe_group(self, name: str) -> describe_groups.DescribedGroup:
        try:
            group = self.groups.get_group(name)
        except RefusedError as error:
            return describe_groups.DescribedGroup(group_code(error.code), group_id=name)
        classic, native = group.classic, group.coordinator.shard.groups.get(name)
        if native is not None and native.members:  # members of StreamBus's own group protocol
            members = tuple(
                describe_groups.DescribedGroupMember(member_id, one.name, one.client_id, one.host)
                for member_id, one in native.members.items()
            )
            return describe_groups.DescribedGroup(
                group_id=name, group_state=State.STABLE, protocol_type=_CONSUMER, members=members
            )
        if native is None and not classic.members:
            if self.version < _NOT_FOUND_VERSION:
                return describe_groups.DescribedGroup(group_id=name, group_state=_DEAD)
            detail = f"there is no group {name!r}"
            return describe_groups.DescribedGroup(
                KafkaErrorCode.GROUP_ID_NOT_FOUND, detail, name, _DEAD
            )
        return describe_groups.DescribedGroup(
            group_id=name,
            group_state=classic.state,
            protocol_type=classic.kind or _CONSUMER,
            protocol_data=classic.protocol,
            members=tuple(_members(classic)),
        )

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every group."""
        groups = tuple(
            describe_groups.DescribedGroup(code, group_id=one) for one in self.request.groups
        )
        return describe_groups.DescribeGroupsResponse(groups=groups)


def _members(classic: ClassicGroup) -> Iterable[describe_groups.DescribedGroupMember]:
    for member_id, member in classic.members.items():
        declared = member.join_request
        metadata = declared.protocols.get(classic.protocol, b"")
        yield describe_groups.DescribedGroupMember(
            member_id, declared.name, declared.client_id, declared.host, metadata, member.assignment
        )


class ListGroups(DirectHandler):
    """The groups that this broker coordinates."""

    api = ApiKey.DESCRIBE_GROUPS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups(None)

    async def serve(self, call: Any) -> Any:
        """List the groups visible to the caller, including groups that only have offsets."""
        await self.groups.coordinators.all()  # wait until they have loaded their logs
        return await TimeSlice(self.node.server, self.node.steady_s).run(self._list(call))

    def _list(self, call: Any) -> Steps[Any]:
        metadata, caller = self.node.state, call.connection.principal
        sees_all = is_allowed(metadata, caller, "describe", "cluster")
        found: dict[str, list_groups.ListedGroup] = {}
        for group in self.groups.coordinators.groups():
            yield
            state, kind = (
                (State.STABLE, _CONSUMER_TYPE) if group.members else (State.EMPTY, _CLASSIC_TYPE)
            )
            protocol = _CONSUMER if group.value is None else group.value.kind
            found[group.name] = list_groups.ListedGroup(group.name, protocol, state, kind)
        for name, classic in self.groups.all():
            yield
            found[name] = list_groups.ListedGroup(name, classic.kind, classic.state, _CLASSIC_TYPE)
        states = {one.lower() for one in self.request.states_filter}
        kinds = {one.lower() for one in self.request.types_filter}
        listed = []
        for one in found.values():
            yield
            if (
                (not states or one.group_state.lower() in states)
                and (not kinds or one.group_type.lower() in kinds)
                and (sees_all or is_allowed(metadata, caller, "describe", "group", one.group_id))
            ):
                listed.append(one)
        return list_groups.ListGroupsResponse(groups=tuple(listed))

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build the response for an error."""
        return list_groups.ListGroupsResponse(error_code=code)


class DeleteGroups(DirectHandler):
    """Deletes empty groups."""

    api = ApiKey.ALTER_GROUP
    operation = Operation.DELETE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups(tuple(request.groups_names))

    async def serve(self, call: Any) -> Any:
        """Delete each group, and respond once the deletions are committed."""
        results, turn = [], TimeSlice(self.node.server, self.node.steady_s)
        for name in self.request.groups_names:
            await turn.yield_if_expired()
            code = KafkaErrorCode.NONE
            native = AlterGroupRequest(name, (), delete=True, validate_only=False)
            try:
                await self.pipeline.execute_change(call, native, partial(self._delete, name))
            except RefusedError as error:
                code = group_code(error.code)
            results.append(delete_groups.DeletableGroupResult(name, code))
        return delete_groups.DeleteGroupsResponse(results=tuple(results))

    async def _delete(self, name: str) -> None:
        coordinator = self.groups.get_group(name).coordinator
        coordinator.delete(name, dry_run=False)
        await coordinator.committed()

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every group."""
        names = self.request.groups_names
        results = tuple(delete_groups.DeletableGroupResult(name, code) for name in names)
        return delete_groups.DeleteGroupsResponse(results=results)


class DeleteOffsets(DirectHandler):
    """Deletes a group's offsets of topics that none of its members reads (KIP-496)."""

    api = ApiKey.ALTER_GROUP
    operation = Operation.DELETE

    async def serve(self, call: Any) -> Any:
        """Delete the offsets, and respond once the deletion is committed."""
        offsets = tuple(
            GroupOffset(topic.name, one.partition_index, NO_OFFSET)
            for topic in self.request.topics
            for one in topic.partitions
        )
        native = AlterGroupRequest(
            self.request.group_id, offsets, delete=False, validate_only=False
        )
        return await self.pipeline.execute_change(call, native, self._delete_offsets)

    async def _delete_offsets(self) -> Any:
        name, topics = self.request.group_id, self.request.topics
        group = self.groups.get_group(name)
        known = group.coordinator.shard.groups.get(name)
        if known is None:
            return self.error_response(KafkaErrorCode.GROUP_ID_NOT_FOUND)
        subscribed = group.classic.subscribed_topics()
        if subscribed is None:
            return self.error_response(KafkaErrorCode.NON_EMPTY_GROUP)
        subscribed.update(topic for member in known.members.values() for topic in member.topics)
        wanted = {(topic.name, one.partition_index) for topic in topics for one in topic.partitions}
        offsets = [
            OffsetUpdate(partition_id, claim.topic, claim.partition, NO_OFFSET, -1, "")
            for partition_id, claim in known.claims.items()
            if (claim.topic, claim.partition) in wanted and claim.topic not in subscribed
        ]
        group.coordinator.store_offsets(name, offsets)
        refusal = KafkaErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
        await group.coordinator.committed()
        return offset_delete.OffsetDeleteResponse(
            topics=tuple(
                offset_delete.OffsetDeleteResponseTopic(
                    topic.name,
                    tuple(
                        offset_delete.OffsetDeleteResponsePartition(
                            one.partition_index, refusal if topic.name in subscribed else 0
                        )
                        for one in topic.partitions
                    ),
                )
                for topic in topics
            )
        )

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build the response for an error."""
        return offset_delete.OffsetDeleteResponse(error_code=code)
