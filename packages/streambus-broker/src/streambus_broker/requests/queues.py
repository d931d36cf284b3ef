"""Handlers for the requests of queues. `streambus_broker.queues` is imported on first use."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.coordinators.group.names import check_name
from streambus_broker.coordinators.topic import check_not_internal
from streambus_broker.requests.authorizer import hidden_topic_error
from streambus_broker.requests.dead_letter_access import check_sources
from streambus_broker.requests.producer_ids import ProducersApi
from streambus_protocol import COORDINATION_TOPIC, QueueResult

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable

    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.jobs import Jobs
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.queues.service import QueueService
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_protocol import (
        CreateQueueRequest,
        DescribeQueueRequest,
        ListJobsRequest,
        QueueAcknowledgeRequest,
        QueueFetchRequest,
        QueuePartitionStatus,
        ReadQueueStateRequest,
        RedriveQueueRequest,
        ReserveMemberRequest,
        WriteDeadLettersRequest,
        WriteQueueStateRequest,
    )

ACTIVATE_S = 5.0
_IDLE_S = 60.0


class QueuesApi:
    """Handles the queue APIs."""

    def __init__(
        self, node: Node, quorum: MetadataQuorum, coordinators: CoordinatorService, jobs: Jobs
    ) -> None:
        self._node = node
        self._quorum = quorum
        self._coordinators = coordinators
        self._jobs = jobs
        self._service: QueueService | None = None
        self._unloaded: list[tuple[str, QueuePartitionStatus]] = []

    @property
    def service(self) -> QueueService:
        """The queues of this broker."""
        if self._service is None:
            from streambus_broker.queues.service import QueueService

            ids = ProducersApi(self._node, self._quorum).ids
            self._service = QueueService(
                self._node, self._coordinators, self._quorum.transport, self._jobs, ids.take
            )
        return self._service

    def statuses(self) -> Iterable[tuple[str, QueuePartitionStatus]]:
        """The group and the status of each queue partition that this broker leads."""
        return () if self._service is None else self._service.statuses()

    def health_statuses(self) -> Iterable[tuple[str, QueuePartitionStatus]]:
        """`statuses`, and those of coordinated partitions that are deleted or fail to load."""
        return chain(self.statuses(), self._unloaded)

    async def activate(self) -> float | None:
        """Have leaders load the queues that this broker coordinates; a periodic job."""
        has_queues = any(group.queues for group in self._coordinators.groups())
        self._unloaded = await self.service.activate() if has_queues else []
        return None if COORDINATION_TOPIC in self._node.state.topics else _IDLE_S

    def on_dropped(self, partition_ids: list[int]) -> None:
        """Notify the queues of partitions that this broker no longer holds."""
        if self._service is not None:
            self._service.on_dropped(partition_ids)

    def close(self) -> None:
        """Fail the waiting requests at shutdown."""
        if self._service is not None:
            self._service.close()

    async def create(self, call: Call, request: CreateQueueRequest) -> QueueResult:
        """Handle CREATE_QUEUE."""
        state, caller = self._node.state, call.connection.principal
        check_name(request.group, state.cluster.level)
        coordinator = self._coordinators.for_group(request.group)
        for topic in (topics := dict.fromkeys(request.topics)):
            check_not_internal(topic)
            if topic not in state.topics or not is_allowed(
                state, caller, "describe", "topic", topic
            ):
                raise hidden_topic_error(topic)
        if state.scoped_settings.of_group(request.group).dead_letter_topic:
            check_sources(state, caller, topics)
        coordinator.create_queue(request.group, request.kind, topics)
        await coordinator.committed()
        return QueueResult(0, None)

    def fetch(self, call: Call, request: QueueFetchRequest) -> Awaitable[Any]:
        """Handle QUEUE_FETCH."""
        return self.service.fetch(call, request, call.connection.access)

    def acknowledge(self, call: Call, request: QueueAcknowledgeRequest) -> Awaitable[Any]:
        """Handle QUEUE_ACKNOWLEDGE."""
        return self.service.acknowledge(call, request)

    def describe(self, _call: Call, request: DescribeQueueRequest) -> Awaitable[Any]:
        """Handle DESCRIBE_QUEUE."""
        return self.service.describe(request)

    def list_jobs(self, _call: Call, request: ListJobsRequest) -> Awaitable[Any]:
        """Handle LIST_JOBS."""
        return self.service.list_jobs(request)

    def redrive(self, _call: Call, request: RedriveQueueRequest) -> Awaitable[Any]:
        """Handle REDRIVE_QUEUE."""
        return self.service.redrive(request)

    def read_state(self, _call: Call, request: ReadQueueStateRequest) -> Awaitable[Any]:
        """Handle READ_QUEUE_STATE."""
        return self.service.store.serve_read(request)

    def write_state(self, _call: Call, request: WriteQueueStateRequest) -> Awaitable[Any]:
        """Handle WRITE_QUEUE_STATE."""
        return self.service.store.serve_write(request)

    def reserve(self, _call: Call, request: ReserveMemberRequest) -> Awaitable[Any]:
        """Handle RESERVE_MEMBER."""
        return self.service.reservations.serve(request)

    def write_letters(self, _call: Call, request: WriteDeadLettersRequest) -> Awaitable[Any]:
        """Handle WRITE_DEAD_LETTERS."""
        from streambus_broker.queues.dead_letters import append_letters

        add = self._coordinators.add_partitions.add_to_transaction
        return append_letters(self._node, add, request)
