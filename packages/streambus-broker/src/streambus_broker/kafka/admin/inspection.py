"""Handlers for the requests that Kafka admin UIs use to inspect topics and disks.

DescribeTopicPartitions gives topics in pages, DescribeLogDirs the size of each replica, and
ListConfigResources the names of the resources that have settings.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic_requests import ClusterHandler
from streambus_broker.kafka.large_responses import SlicedTranslation
from streambus_broker.kafka.metadata import MetadataTranslation
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.steps import Steps, collect_in_steps
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import ApiKey, ErrorCode
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import (
    alter_replica_log_dirs,
    describe_log_dirs,
    describe_topic_partitions,
    metadata,
)

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node

_PAGE_MAX = 2000
"""Partitions in one response; Kafka's own limit."""


class DescribeTopicPartitions(SlicedTranslation):
    """Describes the requested topics, or all topics, with pagination."""

    api = ApiKey.METADATA

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self._is_refused = False
        names = sorted({one.name for one in request.topics})
        known = tuple(metadata.MetadataRequestTopic(name=name) for name in names)
        requested = metadata.MetadataRequest(known or None, allow_auto_topic_creation=False)
        self._topics = MetadataTranslation(requested, 12, node)
        self.native, self.request_to_authorize = (
            self._topics.native,
            self._topics.request_to_authorize,
        )

    def validate(self) -> None:
        """Refuse a cursor that is outside the requested topics."""
        cursor, names = self.request.cursor, {one.name for one in self.request.topics}
        if cursor is not None and (
            cursor.partition_index < 0 or (names and cursor.topic_name not in names)
        ):
            raise RefusedError(ErrorCode.INVALID_REQUEST, "the cursor is not in a requested topic")

    def response_steps(
        self, found: Any, throttle_ms: int
    ) -> Steps[describe_topic_partitions.DescribeTopicPartitionsResponse]:
        """Build one page of partitions, with the cursor for the next page."""
        cursor = self.request.cursor
        first, number = ("", 0) if cursor is None or self._is_refused else cursor
        remaining = min(max(1, self.request.response_partition_limit), _PAGE_MAX)
        self._topics.listener = self.listener
        described = yield from self._topics.response_steps(found, 0)
        topics = sorted(described.topics, key=lambda one: one.name or "")
        page, next_cursor = [], None
        for topic in topics:
            yield
            if (topic.name or "") < first:
                continue
            start = number if topic.name == first else 0
            if remaining <= 0:
                next_cursor = describe_topic_partitions.Cursor(topic.name or "", 0)
                break
            rows = topic.partitions[start : start + remaining]
            remaining -= len(rows)
            page.append(
                describe_topic_partitions.DescribeTopicPartitionsResponseTopic(
                    topic.error_code, topic.name, topic.topic_id, topic.is_internal,
                    tuple(_partition(row) for row in rows),
                    self.authorized_operations(
                        "topic", topic.name or "", asked=not topic.error_code
                    ),
                )
            )  # fmt: skip
            if start + len(rows) < len(topic.partitions):
                next_cursor = describe_topic_partitions.Cursor(topic.name or "", start + len(rows))
                break
        return describe_topic_partitions.DescribeTopicPartitionsResponse(
            throttle_ms, tuple(page), next_cursor
        )

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Return the same error code for every topic."""
        del detail
        self._is_refused = code is not ErrorCode.NOT_ALLOWED
        return self._topics.error_response(code)


def _partition(
    row: metadata.MetadataResponsePartition,
) -> describe_topic_partitions.DescribeTopicPartitionsResponsePartition:
    error, number, leader, epoch, replicas, in_sync, offline = row
    return describe_topic_partitions.DescribeTopicPartitionsResponsePartition(
        error, number, leader, epoch, replicas, in_sync, (), (), offline
    )


class DescribeLogDirs(ClusterHandler):
    """This broker's replicas and its free disk space."""

    api = ApiKey.DESCRIBE_REPLICAS

    def serve(self, call: Any) -> Any:
        """Report the size and lag of each requested replica."""
        del call
        return TimeSlice(self.node.server, self.node.steady_s).start(self._describe())

    def _describe(self) -> Steps[Any]:
        node, wanted = self.node, self.request.topics
        chosen = None if wanted is None else {
            (topic.topic, number) for topic in wanted for number in topic.partitions
        }  # fmt: skip
        topics: dict[str, list[describe_log_dirs.DescribeLogDirsPartition]] = {}
        for (name, number), log in dict(node.logs).items():
            yield
            if chosen is None or (name, number) in chosen:
                lag = max(0, log.high_watermark - log.next_offset)
                row = describe_log_dirs.DescribeLogDirsPartition(number, log.size_bytes, lag)
                topics.setdefault(name, []).append(row)
        folder = Path(node.config.data_dir).absolute()
        total, _, free = shutil.disk_usage(folder)
        rows = yield from collect_in_steps(
            describe_log_dirs.DescribeLogDirsTopic(name, tuple(partitions))
            for name, partitions in sorted(topics.items())
        )
        broker = node.state.brokers.get(node.config.node_id)
        is_cordoned = broker is not None and not broker.accepts_replicas
        result = describe_log_dirs.DescribeLogDirsResult(
            0, str(folder), tuple(rows), total, free, is_cordoned
        )
        return describe_log_dirs.DescribeLogDirsResponse(results=(result,))

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build the response for an error."""
        return describe_log_dirs.DescribeLogDirsResponse(error_code=code)


class AlterReplicaLogDirs(ClusterHandler):
    """Handles AlterReplicaLogDirs.

    A broker has only one data directory, so any other target directory is an error.
    """

    api = ApiKey.DESCRIBE_REPLICAS
    operation = Operation.ALTER

    def serve(self, call: Any) -> Any:
        """Succeed for each replica that is already in the requested directory."""
        del call
        return self.error_response(KafkaErrorCode.NONE)

    def _outcome(self, path: str, topic: str, partition: int) -> KafkaErrorCode:
        if Path(path) != Path(self.node.config.data_dir).absolute():
            return KafkaErrorCode.LOG_DIR_NOT_FOUND
        is_here = (topic, partition) in self.node.logs
        return KafkaErrorCode.NONE if is_here else KafkaErrorCode.REPLICA_NOT_AVAILABLE

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the error ``code`` for every replica.

        If ``code`` is 0, each replica gets its own result instead.
        """
        row = alter_replica_log_dirs.AlterReplicaLogDirPartitionResult
        results = tuple(
            alter_replica_log_dirs.AlterReplicaLogDirTopicResult(
                name, tuple(row(one, code or self._outcome(path, name, one)) for one in numbers)
            )
            for path, topics in self.request.dirs
            for name, numbers in topics
        )
        return alter_replica_log_dirs.AlterReplicaLogDirsResponse(0, results)
