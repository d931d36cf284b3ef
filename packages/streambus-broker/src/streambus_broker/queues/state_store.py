"""Both ends of the requests by which leaders keep the state of queues at their coordinators.

One write per partition of the coordination log is in flight, and carries the changes that have
accumulated since the previous one.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.coordinators.coordinator import unknown_group_error
from streambus_broker.coordinators.group import queue_topics, share
from streambus_broker.coordinators.group.membership import deleted_partitions
from streambus_broker.coordinators.roles import check_leader
from streambus_broker.coordinators.shard import Group
from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_protocol import (
    COORDINATION_PARTITIONS,
    COORDINATION_TOPIC,
    SHARE_KIND,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ErrorCode,
    QueueResult,
    ReadQueueStateRequest,
    WriteQueueStateRequest,
    WriteQueueStateResponse,
    api_of,
    coordination_partition,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.coordinators.entries import Entry
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport
    from streambus_protocol import QueueOwner, QueueStateChange, QueueTotals, ReadQueueStateResponse

_ResponseT = TypeVar("_ResponseT", bound=tuple[Any, ...])

SUCCESS = QueueResult(0, None)
_TIMEOUT_S = 5.0
_REPORT_WAIT_S = 4.0
_READS_MAX = 16
"""The limit is per coordinator, so that an unavailable one delays no other."""
_REQUEST_PAGES = 256


class StateStore:
    """Reads and writes the state of queues, at local and remote coordinators."""

    def __init__(
        self, node: Node, coordinators: CoordinatorService, transport: RaftTransport, jobs: Jobs
    ) -> None:
        self._node = node
        self._coordinators = coordinators
        self._transport = transport
        self._jobs = jobs
        self._unreported: dict[tuple[str, int], float] = {}  # deleted partitions, and since when
        self._reads = [asyncio.Semaphore(_READS_MAX) for _ in range(COORDINATION_PARTITIONS)]
        self._unsent: dict[int, list[tuple[QueueStateChange, asyncio.Future[QueueResult]]]] = {}

    async def ask_leader(
        self,
        topic: str,
        partition: int,
        request: Any,
        serve: Callable[[Any], Awaitable[_ResponseT]],
    ) -> _ResponseT:
        """Send a request to a partition's leader; call ``serve`` if that is this broker.

        Raises:
            RefusedError: The leader refused the request, or did not respond.
        """
        record = self._node.state.topics.get(topic)
        is_known = record is not None and partition < len(record.partitions)
        leader = record.partitions[partition].leader if record and is_known else -1
        response: type[Any] = api_of(type(request)).response
        try:
            return await self._transport.request(leader, request, response, _TIMEOUT_S, serve)
        except PeerError as error:
            is_silent = error.code == ErrorCode.INTERNAL
            code = ErrorCode.LEADER_NOT_AVAILABLE if is_silent else ErrorCode(error.code)
            raise RefusedError(
                code, f"{topic}[{partition}]: {error}" if is_silent else str(error)
            ) from error

    # --- the partition's leader ----------------------------------------------------------------

    async def read(
        self, owner: QueueOwner, first_page: int, *, create: bool
    ) -> ReadQueueStateResponse:
        """Read a part of a partition's state.

        Raises:
            RefusedError: There is no such queue, or its coordinator is unavailable.
        """
        if COORDINATION_TOPIC not in self._node.state.topics:
            raise unknown_group_error(owner.group)
        request = ReadQueueStateRequest(self._node.config.node_id, owner, first_page, create)
        number = coordination_partition(owner.group)
        async with self._reads[number]:
            return await self.ask_leader(COORDINATION_TOPIC, number, request, self.serve_read)

    def write(self, change: QueueStateChange) -> asyncio.Future[QueueResult]:
        """Try once to commit a change."""
        number, result = coordination_partition(change.owner.group), self._node.loop.create_future()
        if number not in self._unsent:
            self._unsent[number] = []
            self._jobs.spawn(self._send(number))
        self._unsent[number].append((change, result))
        return result

    async def _send(self, number: int) -> None:
        while unsent := self._unsent[number]:
            count = pages = 0
            while count < len(unsent) and pages < _REQUEST_PAGES:
                pages += 1 + len(unsent[count][0].pages)
                count += 1
            changes, futures = zip(*unsent[:count], strict=True)
            del unsent[:count]
            request = WriteQueueStateRequest(self._node.config.node_id, changes)
            try:
                sent = self.ask_leader(COORDINATION_TOPIC, number, request, self.serve_write)
                results = (await sent).results
            except RefusedError as error:
                results = (QueueResult(error.code, error.detail),) * count
            for future, result in zip(futures, results, strict=True):
                if not future.done():
                    future.set_result(result)
        del self._unsent[number]

    # --- the coordinator -----------------------------------------------------------------------

    async def serve_read(self, request: ReadQueueStateRequest) -> ReadQueueStateResponse:
        """Handle READ_QUEUE_STATE."""
        owner = request.owner
        coordinator = await self._coordinators.wait_loaded(coordination_partition(owner.group))
        check_leader(self._node.state, request.broker_id, (owner,))
        group = coordinator.shard.groups.get(owner.group)
        if group is None or group.value is None:
            raise unknown_group_error(owner.group)
        share.check_kind(group, is_queue=True)
        if not request.first_page:
            if owner.partition_id not in group.queues:
                # A queue begins a topic in all partitions, even if its members fetch only some.
                topics = (owner.topic,) if request.create else ()
                added = set(topics) - {each.topic for each in group.queues.values()}
                if added and not self._node.config.auto_create_queues:
                    raise unknown_group_error(owner.group)
                coordinator.create_queue(group.name, group.value.group_type, topics)
                if added and group.value.group_type == SHARE_KIND:
                    self._jobs.spawn(self._warn_of_other_queues(group.name, owner.topic))
            _store(coordinator, group, owner.partition_id, share.take_over(group, owner))
        response = share.read(group, owner, request.first_page)
        await coordinator.committed()
        return response

    async def _warn_of_other_queues(self, name: str, topic: str) -> None:
        """Log for Kafka's clients what a native consumer logs before it joins."""
        node, local = self._node, self._coordinators.groups()
        readers = {g.name for g in local for each in g.queues.values() if each.topic == topic}
        leaders = {each.leader for each in node.state.topics[COORDINATION_TOPIC].partitions}
        for leader in sorted(leaders - {node.config.node_id, -1}):
            with contextlib.suppress(PeerError):
                listed = (await self._describe(leader, None)).groups
                if queues := tuple(each.group for each in listed if each.kind == SHARE_KIND):
                    found = (await self._describe(leader, queues)).groups
                    readers |= {g.group for g in found for e in g.partitions if e.topic == topic}
        if others := readers - {name}:
            event = "a share group is new on a topic that has a queue; finished jobs may run again"
            node.cluster_logger.warning("queue", event, group=name, topic=topic, other=min(others))

    async def _describe(self, broker: int, names: tuple[str, ...] | None) -> DescribeGroupsResponse:
        request = DescribeGroupsRequest(names, details=names is not None)
        return await self._transport.request(broker, request, DescribeGroupsResponse, _TIMEOUT_S)

    async def serve_write(self, request: WriteQueueStateRequest) -> WriteQueueStateResponse:
        """Handle WRITE_QUEUE_STATE."""
        numbers = {coordination_partition(each.owner.group) for each in request.changes}
        if len(numbers) != 1:
            raise RefusedError(ErrorCode.INVALID_REQUEST, "the changes need one coordinator")
        await self._coordinators.wait_loaded(number := numbers.pop())
        if any(each.commit for each in request.changes):
            await self._coordinators.commit_gate.wait_open()
        coordinator = self._coordinators.for_partition(number)
        results = [self._apply(coordinator, request.broker_id, each) for each in request.changes]
        for name in sorted({e.owner.group for e in request.changes if e.progress.cursor < 0}):
            coordinator.follow_topics(name)
        await coordinator.committed()
        return WriteQueueStateResponse(tuple(results))

    def _apply(
        self, coordinator: Coordinator, sender: int, change: QueueStateChange
    ) -> QueueResult:
        owner = change.owner
        group = coordinator.shard.groups.get(owner.group) or Group(owner.group)
        try:
            if change.progress.cursor < 0:
                share.value_of(group, owner)
                self._close(coordinator, group, owner.partition_id, change.progress.totals)
            elif entries := share.write(group, change):
                check_leader(self._node.state, sender, (owner,))
                if change.commit:
                    coordinator.transactor.end_with(change.transaction_id, entries, commit=True)
                else:
                    _store(coordinator, group, owner.partition_id, entries, change.transaction_id)
        except RefusedError as error:
            return QueueResult(error.code, error.detail)
        return SUCCESS

    def close_unreported(self) -> None:
        """Close the deleted partitions whose leaders have not sent their final totals in time."""
        before, self._unreported, now_s = self._unreported, {}, self._node.loop.time()
        for group in [each for each in self._coordinators.groups() if each.queues]:
            with contextlib.suppress(RefusedError):  # the next call retries
                coordinator = self._coordinators.for_group(group.name)
                for part in sorted(deleted_partitions(group, self._coordinators.catalogue())):
                    key = group.name, part
                    since_s = self._unreported[key] = before.get(key, now_s)
                    if not group.queues[part].closed_ms and now_s - since_s >= _REPORT_WAIT_S:
                        self._close(coordinator, group, part, None)
                coordinator.follow_topics(group.name)

    def _close(
        self, coordinator: Coordinator, group: Group, partition_id: int, final: QueueTotals | None
    ) -> None:
        entries = queue_topics.close(group, partition_id, final, self._node.time.latest_ms())
        _store(coordinator, group, partition_id, entries)


def _store(
    coordinator: Coordinator,
    group: Group,
    partition_id: int,
    entries: list[Entry],
    kept_id: int = -1,
) -> None:
    """Store entries, and abort an abandoned dead letter transaction, which would block readers."""
    before = group.queues.get(partition_id)
    if before is None or before.transaction_id in (-1, kept_id):
        coordinator.store(entries)
    else:
        coordinator.transactor.end_with(before.transaction_id, entries, commit=False)
