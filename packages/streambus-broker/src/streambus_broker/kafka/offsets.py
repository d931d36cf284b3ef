"""ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.backup import is_restoring
from streambus_broker.errors import RemotePendingError, RemoteReadError
from streambus_broker.kafka.large_responses import SlicedTranslation
from streambus_broker.kafka.translation import READ_COMMITTED, check_isolation_level, kafka_code
from streambus_broker.partitions.epoch_history import epoch_history
from streambus_protocol import (
    ApiKey,
    EpochEndOffset,
    EpochQuery,
    ErrorCode,
    FoundOffset,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    OffsetQuery,
)
from streambus_protocol.kafka.messages import list_offsets, offset_for_leader_epoch

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.network.steps import Steps
    from streambus_broker.partitions.node import Node

_LEADER_EPOCH_VERSION = 4
_EARLIEST, _EARLIEST_LOCAL, _LATEST_REMOTE, _EARLIEST_PENDING_UPLOAD = -2, -4, -5, -6
_TIERED_TIMESTAMPS = (_EARLIEST_LOCAL, _LATEST_REMOTE, _EARLIEST_PENDING_UPLOAD)
_FIRST_VERSIONS = {-1: 1, -2: 1, -3: 7, -4: 8, -5: 9, -6: 11}
"""The first version of ListOffsets that has each special timestamp."""


def _check_leader_epoch(node: Node, topic: str, partition: int, epoch: int) -> int:
    """Compare a client's leader epoch with the partition's (KIP-320); return an error code, or 0.

    No partition has the epoch 0, which some clients send for an unknown epoch.
    """
    log = node.logs.get((topic, partition))
    if log is None or epoch <= 0 or epoch == log.leader_epoch:
        return 0
    is_old = epoch < log.leader_epoch
    return ErrorCode.FENCED_LEADER_EPOCH if is_old else ErrorCode.UNKNOWN_LEADER_EPOCH


def _tiered_offset(log: PartitionLog, timestamp: int) -> tuple[int, int]:
    """Answer a query about the tiers with an offset and a leader epoch; -1 for none."""
    remote, first_local = log.remote, max(log.local_start_offset, log.earliest_offset)
    if timestamp == _EARLIEST_LOCAL:
        return first_local, log.leader_epoch
    if timestamp == _LATEST_REMOTE and remote is not None:
        return remote.end_offset - 1, remote.last_epoch
    if timestamp == _EARLIEST_PENDING_UPLOAD and log.settings.is_tiered:
        return max(first_local, remote.end_offset if remote else 0), log.leader_epoch
    return -1, -1


class ListOffsetsTranslation(SlicedTranslation):
    """Looks up offsets by timestamp. Both protocols use the same special timestamps.

    Kafka's newer special values concern tiered storage (KIP-405). They are checked as a query for
    the earliest offset, and then answered from the log.
    """

    api = ApiKey.LIST_OFFSETS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = ListOffsetsRequest(
            tuple(
                OffsetQuery(
                    topic.name,
                    one.partition_index,
                    _EARLIEST if one.timestamp in _TIERED_TIMESTAMPS else one.timestamp,
                )
                for topic in request.topics
                for one in topic.partitions
            ),
            committed=request.isolation_level == READ_COMMITTED,
        )

    def validate(self) -> None:
        """Refuse an unknown isolation level."""
        check_isolation_level(self.request.isolation_level)

    def _check_query(self, topic: str, wanted: Any) -> int:
        """Check a partition's timestamp and leader epoch; return an error code, or 0."""
        if wanted.timestamp < 0 and self.version < _FIRST_VERSIONS.get(wanted.timestamp, math.inf):
            return ErrorCode.UNSUPPORTED_VERSION
        number = wanted.partition_index
        return _check_leader_epoch(self.node, topic, number, wanted.current_leader_epoch)

    def response_steps(
        self, found: Any, throttle_ms: int
    ) -> Steps[list_offsets.ListOffsetsResponse]:
        """Put the offsets into the request's order."""
        outcomes = iter(found.partitions)
        with_epoch = self.version >= _LEADER_EPOCH_VERSION
        topics = []
        for topic in self.request.topics:
            responses = []
            for one in topic.partitions:
                yield
                error, _, offset, timestamp_ms, epoch = next(outcomes)
                if not error and one.timestamp in _TIERED_TIMESTAMPS:
                    if log := self.node.logs.get((topic.name, one.partition_index)):
                        offset, epoch = _tiered_offset(log, one.timestamp)
                    else:  # moved during a yield
                        error, offset, epoch = ErrorCode.NOT_LEADER, -1, -1
                if error != ErrorCode.NOT_ALLOWED and (
                    problem := self._check_query(topic.name, one)
                ):
                    error, offset, timestamp_ms, epoch = problem, -1, -1, -1
                if error == ErrorCode.STORAGE_FAILED:  # librdkafka would not retry
                    error = ErrorCode.LEADER_NOT_AVAILABLE
                responses.append(
                    list_offsets.ListOffsetsPartitionResponse(
                        one.partition_index,
                        kafka_code(error),
                        timestamp_ms,
                        offset,
                        epoch if with_epoch else -1,
                    )
                )
            topics.append(list_offsets.ListOffsetsTopicResponse(topic.name, tuple(responses)))
        return list_offsets.ListOffsetsResponse(throttle_ms, tuple(topics))

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every partition."""
        failed = FoundOffset(code, detail, -1, -1, -1)
        return ListOffsetsResponse((failed,) * len(self.native.partitions))


class OffsetForLeaderEpochTranslation(SlicedTranslation):
    """Looks up the end offsets of leader epochs (KIP-320)."""

    api = ApiKey.OFFSET_FOR_LEADER_EPOCH

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = OffsetForLeaderEpochRequest(
            tuple(
                EpochQuery(topic.topic, one.partition, one.leader_epoch)
                for topic in request.topics
                for one in topic.partitions
            )
        )

    def response_steps(
        self, found: Any, throttle_ms: int
    ) -> Steps[offset_for_leader_epoch.OffsetForLeaderEpochResponse]:
        """Put the end offsets into the request's order."""
        outcomes = iter(found.partitions)
        topics = []
        for topic in self.request.topics:
            responses = []
            for one in topic.partitions:
                yield
                error, _, epoch, end_offset = next(outcomes)
                log = self.node.logs.get((topic.topic, one.partition))  # may change during a yield
                if not error and (log is None or not log.leads or is_restoring(self.node.state)):
                    error, epoch, end_offset = ErrorCode.NOT_LEADER, -1, -1
                if not error and (
                    error := _check_leader_epoch(
                        self.node, topic.topic, one.partition, one.current_leader_epoch
                    )
                ):
                    epoch = end_offset = -1
                if not error and epoch < 0 <= one.leader_epoch:
                    try:
                        end_offset = self._first_epoch_start(topic.topic, one.partition)
                        epoch = one.leader_epoch
                    except RemotePendingError, RemoteReadError:
                        error = ErrorCode.STORAGE_FAILED
                responses.append(
                    offset_for_leader_epoch.EpochEndOffset(
                        kafka_code(error), one.partition, epoch, end_offset
                    )
                )
            topics.append(
                offset_for_leader_epoch.OffsetForLeaderTopicResult(topic.topic, tuple(responses))
            )
        return offset_for_leader_epoch.OffsetForLeaderEpochResponse(throttle_ms, tuple(topics))

    def _first_epoch_start(self, topic: str, partition: int) -> int:
        """Return the start offset of the first leader epoch that has records.

        This is also the end offset of every earlier epoch.

        ListOffsets may return an epoch in which no record is ever written. A client that gets no
        end offset for its epoch applies ``auto.offset.reset``, and may skip records.
        """
        log = self.node.logs[topic, partition]
        starts = epoch_history(self.node.replicas[log.partition_id].stored).starts
        return starts[0] if starts else log.next_offset

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every partition."""
        failed = EpochEndOffset(code, detail, -1, -1)
        return OffsetForLeaderEpochResponse((failed,) * len(self.native.partitions))
