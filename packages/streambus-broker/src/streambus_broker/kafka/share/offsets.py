"""Handlers that describe, alter and delete the start offsets of share groups."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.coordinators.group.offsets import OffsetReset
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic_requests import NamedGroups
from streambus_broker.kafka.share.errors import (
    NO_PARTITION,
    OK,
    TOPIC_DENIED,
    Outcome,
)
from streambus_broker.kafka.share.handler import ShareHandler, coordinator_outcome
from streambus_broker.kafka.topic_ids import NO_ID
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.steps import run_to_completion
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import (
    COORDINATION_TOPIC,
    NO_OFFSET,
    SHARE_KIND,
    AlterGroupRequest,
    ApiKey,
    DescribeQueueRequest,
    ErrorCode,
    GroupOffset,
    QueuePartition,
)
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import alter_share_group_offsets as alter
from streambus_protocol.kafka.messages import delete_share_group_offsets as delete
from streambus_protocol.kafka.messages import describe_share_group_offsets as describe

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node

_UNKNOWN_LAG = -1
_NOT_STARTED = (NO_OFFSET, 0, _UNKNOWN_LAG)


def _topic_id(node: Node, name: str, outcome: Outcome) -> bytes:
    topic = node.state.topics.get(name)
    return NO_ID if topic is None or outcome.code else topic.topic_id


class DescribeShareGroupOffsets(ShareHandler):
    """Reports each partition's first unfinished offset, and its lag (KIP-1226)."""

    api = ApiKey.DESCRIBE_GROUPS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = NamedGroups(tuple(each.group_id for each in request.groups))

    async def serve(self, call: Any) -> Any:
        """Describe each group; a group of another type has no offsets."""
        groups, time_slice = [], TimeSlice(self.node.server, self.node.steady_s)
        for each in self.request.groups:
            await time_slice.yield_if_expired()
            try:
                topics, outcome = await self._topics(call, each.group_id, each.topics), OK
            except RefusedError as error:
                topics, outcome = (), coordinator_outcome(error.code, error.detail)
            groups.append(
                describe.DescribeShareGroupOffsetsResponseGroup(each.group_id, topics, *outcome)
            )
        return describe.DescribeShareGroupOffsetsResponse(0, tuple(groups))

    async def _topics(self, call: Call, name: str, named: Any) -> tuple[Any, ...]:
        positions = await self._positions(name)
        wanted: dict[str, list[int]] = {}
        for each in named or ():
            wanted.setdefault(each.topic_name, []).extend(each.partitions)
        for topic, number in sorted(positions) if named is None else ():
            wanted.setdefault(topic, []).append(number)
        topics = []
        row = describe.DescribeShareGroupOffsetsResponsePartition
        for topic, numbers in wanted.items():
            outcome = TOPIC_DENIED if self.is_denied(call, Operation.DESCRIBE, topic) else OK
            rows = tuple(
                row(each, *positions.get((topic, each), _NOT_STARTED), *outcome) for each in numbers
            )
            topic_id = _topic_id(self.node, topic, outcome)
            topics.append(describe.DescribeShareGroupOffsetsResponseTopic(topic, topic_id, rows))
        return tuple(topics)

    async def _positions(self, name: str) -> dict[tuple[str, int], tuple[int, int, int]]:
        """The start offset, leader epoch and lag of each partition that the caller may see."""
        group, topics = self.groups.get_any_group(name), self.node.state.topics
        positions: dict[tuple[str, int], tuple[int, int, int]] = {}
        by_leader: dict[int, list[QueuePartition]] = {}
        for each in group.coordinator.current_claims(group.stored) if group.stored.is_queue else ():
            partitions = topics[each.topic].partitions if each.topic in topics else ()
            if each.partition < len(partitions) and self.may("describe", "topic", each.topic):
                where, record = QueuePartition(*each[:2]), partitions[each.partition]
                positions[where] = each.offset, record.leader_epoch, _UNKNOWN_LAG
                by_leader.setdefault(record.leader, []).append(where)
        await group.coordinator.committed()
        asked = (self._ask_leader(name, each) for each in by_leader.values())
        for found in await asyncio.gather(*asked):
            for key, start, lag in found:
                positions[key] = start, positions[key][1], lag
        return positions

    async def _ask_leader(
        self, name: str, partitions: Sequence[QueuePartition]
    ) -> Iterable[tuple[tuple[str, int], int, int]]:
        """List partitions with their start offsets and lags, as far as their leader answers."""
        service, request = self.groups.queues.service, DescribeQueueRequest(name, tuple(partitions))
        try:
            response = await service.store.ask_leader(*partitions[0], request, service.describe)
        except RefusedError:
            return ()
        return (
            (p[:2], p.start_offset, p.available + p.acquired + p.waiting + p.blocked + p.failed)
            for p in response.partitions
            if not p.error
        )

    def failure(self, outcome: Outcome) -> Any:
        """Build a response with the same error for every group."""
        row = describe.DescribeShareGroupOffsetsResponseGroup
        groups = tuple(row(each.group_id, (), *outcome) for each in self.request.groups)
        return describe.DescribeShareGroupOffsetsResponse(0, groups)


class _OffsetChange(ShareHandler):
    """A change of an empty group's start offsets, which discards those partitions' state."""

    api = ApiKey.ALTER_GROUP

    def _check_topic(self, call: Call, name: str) -> Outcome:
        if self.is_denied(call, Operation.READ, name) or name == COORDINATION_TOPIC:
            return TOPIC_DENIED
        return OK if name in self.groups.coordinators.catalogue().topics else NO_PARTITION

    async def _reset(self, call: Call, offsets: Sequence[OffsetReset], *, create: bool) -> None:
        audited = tuple(GroupOffset(*each[1:]) for each in offsets)
        native = AlterGroupRequest(
            self.request.group_id, audited, delete=False, validate_only=False
        )
        await self.pipeline.execute_change(
            call, native, partial(self._store, offsets, create=create)
        )

    async def _store(self, offsets: Sequence[OffsetReset], *, create: bool) -> None:
        coordinator, name, _ = self.share_group(self.request.group_id, must_exist=not create)
        coordinator.create_queue(name, SHARE_KIND, ())
        # Without yielding: a consumer group must not take the name in between.
        run_to_completion(coordinator.reset_offsets(name, offsets, dry_run=False))
        await coordinator.committed()

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build an error response; only the group's name can make the whole request invalid."""
        outcome = coordinator_outcome(code, detail)
        is_invalid = code == ErrorCode.INVALID_REQUEST
        return self.failure(outcome._replace(code=Code.INVALID_GROUP_ID) if is_invalid else outcome)


class AlterShareGroupOffsets(_OffsetChange):
    """Sets start offsets, and creates the group if it is missing."""

    operation = Operation.READ

    async def serve(self, call: Any) -> Any:
        """Set the valid offsets atomically, and respond once they are committed."""
        offsets, topics, catalogue = {}, [], self.groups.coordinators.catalogue()
        for topic in self.request.topics:
            name, rows = topic.topic_name, []
            problem, partitions = self._check_topic(call, name), catalogue.topics.get(name, ())
            for each in topic.partitions:
                number, outcome = each.partition_index, OK
                if problem.code:
                    outcome = problem
                elif not 0 <= number < len(partitions):
                    outcome = NO_PARTITION
                elif each.start_offset < NO_OFFSET:
                    outcome = Outcome(Code.INVALID_REQUEST, "the start offset is below -1")
                else:
                    part = partitions[number].partition_id
                    offsets[part] = OffsetReset(part, name, number, each.start_offset)
                rows.append(alter.AlterShareGroupOffsetsResponsePartition(number, *outcome))
            topic_id = _topic_id(self.node, name, problem)
            topics.append(alter.AlterShareGroupOffsetsResponseTopic(name, topic_id, tuple(rows)))
        await self._reset(call, list(offsets.values()), create=True)
        return alter.AlterShareGroupOffsetsResponse(0, *OK, tuple(topics))

    def failure(self, outcome: Outcome) -> Any:
        """Build an error response for the whole request."""
        return alter.AlterShareGroupOffsetsResponse(0, *outcome)


class DeleteShareGroupOffsets(_OffsetChange):
    """Deletes a group's state in whole topics."""

    operation = Operation.DELETE

    async def serve(self, call: Any) -> Any:
        """Delete the state atomically, and respond once the deletion is committed."""
        stored = self.share_group(self.request.group_id).stored.queues
        offsets, topics, catalogue = [], [], self.groups.coordinators.catalogue()
        for name in dict.fromkeys(each.topic_name for each in self.request.topics):
            if not (outcome := self._check_topic(call, name)).code:
                used = [each for each in catalogue.topics[name] if each.partition_id in stored]
                offsets += [OffsetReset(p.partition_id, name, p.partition, NO_OFFSET) for p in used]
                if not used:
                    outcome = NO_PARTITION._replace(
                        message="the group has no offsets in this topic"
                    )
            topic_id = _topic_id(self.node, name, outcome)
            topics.append(delete.DeleteShareGroupOffsetsResponseTopic(name, topic_id, *outcome))
        await self._reset(call, offsets, create=False)
        return delete.DeleteShareGroupOffsetsResponse(0, *OK, tuple(topics))

    def failure(self, outcome: Outcome) -> Any:
        """Build an error response for the whole request."""
        return delete.DeleteShareGroupOffsetsResponse(0, *outcome)
