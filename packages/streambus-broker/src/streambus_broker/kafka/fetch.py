"""Fetch: Kafka batches are returned unchanged, and native batches are converted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.backup import is_restoring
from streambus_broker.kafka.leader_hints import LeaderHints
from streambus_broker.kafka.offsets_topic import FETCH_BYTES_MAX, OffsetRecords
from streambus_broker.kafka.translation import READ_COMMITTED, Translation, kafka_code
from streambus_protocol import (
    COORDINATION_TOPIC,
    KAFKA_MAGIC,
    ApiKey,
    BatchFlags,
    FetchPartition,
    FetchRequest,
    encode_batch,
    iterate_batches,
)
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka import KafkaErrorCode, unwrap_record_batch
from streambus_protocol.kafka.messages.fetch import (
    FetchableTopicResponse,
    FetchResponse,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionData,
)

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_protocol import ErrorCode

TRANSLATED_BYTES_MAX = 16 * 1024 * 1024
"""A response ends with the native batch that reaches this size, counted without compression."""
_RECORD_BYTES = 50  # translating a record costs about as much as this many bytes
_LEADERS_FROM = 16
_CONTROL = int(BatchFlags.CONTROL)
_NO_ERROR = KafkaErrorCode.NONE
_CODES = {KafkaErrorCode.LEADER_NOT_AVAILABLE: KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
"""Replaces the error for an unknown topic: Java's consumer raises on LEADER_NOT_AVAILABLE."""


class FetchTranslation(Translation):
    """A fetch request. Sessions (KIP-227) are declined by session id 0 in the response."""

    api = ApiKey.FETCH

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        partitions = tuple(
            FetchPartition(
                topic.topic,
                one.partition,
                one.fetch_offset,
                one.current_leader_epoch,
                _bytes_max(topic.topic, one.partition_max_bytes),
            )
            for topic in request.topics
            for one in topic.partitions
        )
        committed = request.isolation_level == READ_COMMITTED
        bytes_min = max(0, request.min_bytes)
        if bytes_min > 1 and any(topic.topic == COORDINATION_TOPIC for topic in request.topics):
            bytes_min = 1  # under `FETCH_BYTES_MAX`, even a long backlog might not reach it
        self.native = FetchRequest(
            max(0, request.max_wait_ms),
            bytes_min,
            max(0, request.max_bytes),
            partitions,
            request.rack_id or None,
            committed,
        )

    def to_response(self, found: Any, throttle_ms: int) -> FetchResponse:
        """Put the fetched records into the request's order."""
        outcomes = iter(found)
        # Aborted batches are already filtered out. Null means that they were not searched for.
        aborted = () if self.native.committed else None
        topics, room_bytes = [], TRANSLATED_BYTES_MAX
        hints = LeaderHints(self.node)
        for topic in self.request.topics:
            responses = []
            offsets = OffsetRecords(self.node.state) if topic.topic == COORDINATION_TOPIC else None
            for one in topic.partitions:
                error, _, watermark, log_start, batches, replica, next_offset = next(outcomes)
                try:
                    if offsets is not None:
                        batches, next_offset = offsets.translate(batches)
                    records = b""
                    if batches:
                        records, room_bytes = kafka_records(batches, room_bytes)
                    # Batches may be omitted once the budget is used up.
                    if next_offset >= 0 and room_bytes > 0 and not error:
                        records += kafka_records(_skip_to(next_offset))[0]
                except BatchError as damage:
                    error, records = damage.code, b""
                stable_offset, code, leader = watermark, _NO_ERROR, None
                if error:
                    code = kafka_code(error) if topic.topic else KafkaErrorCode.UNKNOWN_TOPIC_ID
                    leader = hints.of(topic.topic, one.partition, code)
                    code = _CODES.get(code, code)
                    if code == KafkaErrorCode.OFFSET_OUT_OF_RANGE and is_restoring(self.node.state):
                        code = KafkaErrorCode.NOT_LEADER_OR_FOLLOWER  # retry, and do not reset
                else:
                    log = self.node.logs.get((topic.topic, one.partition))
                    if log is not None and log.transactions.matters:
                        watermark, stable_offset = log.high_watermark, log.stable_offset
                reply = PartitionData(
                    one.partition,
                    code,
                    watermark,
                    stable_offset,
                    log_start,
                    aborted_transactions=aborted,
                    preferred_read_replica=replica,
                    records=records,
                )
                if leader is not None and self.version >= _LEADERS_FROM:
                    reply = reply._replace(current_leader=LeaderIdAndEpoch(*leader))
                responses.append(reply)
            topics.append(FetchableTopicResponse(topic.topic, topic.topic_id, tuple(responses)))
        response = FetchResponse(throttle_ms, responses=tuple(topics))
        if hints.endpoints and self.version >= _LEADERS_FROM:
            nodes = tuple(NodeEndpoint(*one) for one in hints.endpoints.values())
            response = response._replace(node_endpoints=nodes)
        return response

    def refused(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every partition."""
        return [(code, detail, -1, -1, b"", -1, -1)] * len(self.native.partitions)


def _bytes_max(topic: str, requested: int) -> int:
    return max(0, min(requested, FETCH_BYTES_MAX) if topic == COORDINATION_TOPIC else requested)


def _skip_to(next_offset: int) -> bytes:
    """An empty batch that moves a consumer's position past omitted batches."""
    return encode_batch([b""], base_timestamp_ms=0, flags=_CONTROL, base_offset=next_offset - 1)


def kafka_records(batches: bytes, room_bytes: int = TRANSLATED_BYTES_MAX) -> tuple[bytes, int]:
    """Convert stored batches to Kafka's format, within a response's conversion budget.

    Kafka's own batches cost nothing. A compressed native batch of a few hundred bytes may hold a
    million records. A consumer fetches the omitted batches next.

    Returns:
        The leading batches, and the budget that is left for other partitions.

    Raises:
        BatchError: A batch is corrupt.
    """
    pieces = []
    for header, view in iterate_batches(batches):
        if header.magic != KAFKA_MAGIC:
            if room_bytes <= 0:
                break
            room_bytes -= header.columns_length + _RECORD_BYTES * header.record_count
        pieces.append(unwrap_record_batch(view, verify=False))
    return pieces[0] if len(pieces) == 1 else b"".join(pieces), room_bytes
