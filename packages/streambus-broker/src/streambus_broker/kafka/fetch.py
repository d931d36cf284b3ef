"""Fetch: Kafka batches are returned unchanged, and native batches are converted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.backup import is_restoring
from streambus_broker.errors import RefusedError, RemotePendingError, RemoteReadError
from streambus_broker.kafka.leader_hints import LeaderHints
from streambus_broker.kafka.offsets_topic import FETCH_BYTES_MAX, OffsetRecords
from streambus_broker.kafka.translation import (
    READ_COMMITTED,
    Translation,
    check_isolation_level,
    kafka_code,
)
from streambus_broker.partitions.consumer_sessions import failed_fetch
from streambus_broker.partitions.epoch_history import epoch_history
from streambus_protocol import (
    COORDINATION_TOPIC,
    ApiKey,
    BatchFlags,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    encode_batch,
    read_batch_header,
)
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka import (
    KafkaErrorCode,
    restore_joined_batches,
    translate_regular_batches,
    unwrap_record_batch,
)
from streambus_protocol.kafka.messages.fetch import (
    EpochEndOffset,
    FetchableTopicResponse,
    FetchResponse,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionData,
)

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.epochs import EpochEnd
    from streambus_broker.partitions.node import Node

TRANSLATED_BYTES_MAX = 16 * 1024 * 1024
"""The limit on the uncompressed bytes converted to Kafka's format for one response.

The native batch that reaches the limit is still included.
"""
_RECORD_BYTES = 50  # translating a record costs about as much as this many bytes
_LEADER_HINT_VERSION = 16
_DEBUGGING_CONSUMER = -2
"""The replica id with which ``kafka-replica-verification`` reads from followers too."""
_CONTROL = int(BatchFlags.CONTROL)
_CODES = {KafkaErrorCode.LEADER_NOT_AVAILABLE: KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
"""Replaces the error for an unknown topic: Java's consumer raises on LEADER_NOT_AVAILABLE."""


class FetchTranslation(Translation):
    """Translates a Kafka Fetch request that is served without a fetch session.

    Session id 0 in the response declines a new session. An incremental request gets an error, after
    which the client sends a full request.
    """

    api = ApiKey.FETCH

    def __init__(self, request: Any, version: int, node: Node) -> None:
        if request.session_epoch > 0:
            request = request._replace(topics=())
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
        rack = request.rack_id or None
        if _DEBUGGING_CONSUMER in (request.replica_id, request.replica_state.replica_id):
            rack = node.config.rack or ""  # a replica serves its own rack without redirecting
        self.native = FetchRequest(
            max(0, request.max_wait_ms),
            max(0, request.min_bytes),
            max(0, request.max_bytes),
            partitions,
            rack,
            committed,
        )

    def validate(self) -> None:
        """Refuse an unknown isolation level, and the fetch of a Kafka broker."""
        request = self.request
        check_isolation_level(request.isolation_level)
        if max(request.replica_id, request.replica_state.replica_id) >= 0:
            raise RefusedError(ErrorCode.NOT_LEADER, "replicas do not fetch over the Kafka port")

    def to_response(self, found: Any, throttle_ms: int) -> FetchResponse:
        """Put the fetched records into the request's order."""
        if self.request.session_epoch > 0:
            return FetchResponse(throttle_ms, KafkaErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        outcomes, offsets = iter(found), OffsetRecords(self.node.state)
        # Aborted batches are already filtered out. Null means that they were not searched for.
        aborted = () if self.native.committed else None
        topics, converter = [], ResultConverter(self.node, self.version, self.listener)
        for topic in self.request.topics:
            responses = []
            for one in topic.partitions:
                result = next(outcomes)
                code = result.error
                watermark = result.high_watermark
                batches = result.batches
                next_offset = result.next_offset
                records, stable_offset, leader = b"", watermark, None
                try:
                    if topic.topic == COORDINATION_TOPIC:
                        batches, next_offset = offsets.translate(batches)
                    if not code:
                        records = converter.convert(batches, next_offset)
                except BatchError as damage:
                    code = damage.code
                log = self.node.logs.get((topic.topic, one.partition))
                if code:
                    code, leader = converter.convert_error(topic.topic, one.partition, code)
                elif log is not None and log.transactions.needs_filtering:
                    watermark, stable_offset = log.high_watermark, log.stable_offset
                reply = PartitionData(
                    one.partition,
                    code,
                    watermark,
                    stable_offset,
                    result.log_start_offset,
                    aborted_transactions=aborted,
                    preferred_read_replica=result.preferred_read_replica,
                    records=records,
                )
                if leader is not None:
                    reply = reply._replace(current_leader=LeaderIdAndEpoch(*leader))
                if one.last_fetched_epoch > 0 and code in (0, KafkaErrorCode.OFFSET_OUT_OF_RANGE):
                    reply = self._check_divergence(topic.topic, one, reply)
                responses.append(reply)
            topics.append(FetchableTopicResponse(topic.topic, topic.topic_id, tuple(responses)))
        response = FetchResponse(throttle_ms, responses=tuple(topics))
        if endpoints := converter.hints.endpoints:
            nodes = tuple(NodeEndpoint(*one) for one in endpoints.values())
            response = response._replace(node_endpoints=nodes)
        return response

    def _check_divergence(self, topic: str, wanted: Any, reply: PartitionData) -> PartitionData:
        """Replace the records if the client's last record is not in this log (KIP-595)."""
        log = self.node.logs.get((topic, wanted.partition))
        if log is None:
            return reply
        try:
            end = find_divergence(self.node, log, wanted.fetch_offset, wanted.last_fetched_epoch)
        except RemotePendingError, RemoteReadError:
            return reply._replace(error_code=KafkaErrorCode.KAFKA_STORAGE_ERROR, records=b"")
        if end is None:
            return reply
        if end.end_offset < 0:
            return reply._replace(error_code=KafkaErrorCode.OFFSET_OUT_OF_RANGE, records=b"")
        diverging = EpochEndOffset(end.epoch, end.end_offset)
        return reply._replace(error_code=0, diverging_epoch=diverging, records=b"")

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every partition."""
        return [failed_fetch(code, detail)] * len(self.native.partitions)


def find_divergence(node: Node, log: PartitionLog, offset: int, last_epoch: int) -> EpochEnd | None:
    """Find where a client's records diverge from the log; None if they do not."""
    if offset <= log.earliest_offset:
        return None
    epochs = epoch_history(node.replicas[log.partition_id].stored, last_epoch)
    return epochs.divergence(offset, last_epoch, log.next_offset)


class ResultConverter:
    """Converts the per-partition results of one fetch response to Kafka's format.

    Attributes:
        remaining_bytes: The unused part of `TRANSLATED_BYTES_MAX`.
        hints: The new leaders that the results name.
    """

    def __init__(self, node: Node, version: int, listener: str) -> None:
        self.remaining_bytes = TRANSLATED_BYTES_MAX
        self.hints = LeaderHints(node, listener)
        self._node = node
        self._version = version

    def convert(self, batches: bytes, next_offset: int) -> bytes:
        """Convert stored batches, and lead the consumer on to ``next_offset``, if there is one.

        Raises:
            BatchError: A batch is corrupt.
        """
        records, self.remaining_bytes = to_kafka_batches(batches, self.remaining_bytes)
        # Batches may be omitted once the budget is used up.
        if next_offset >= 0 and self.remaining_bytes > 0:
            records += to_kafka_batches(_gap_batch(next_offset))[0]
        return records

    def convert_error(
        self, topic: str, partition: int, error: int
    ) -> tuple[int, tuple[int, int] | None]:
        """Return Kafka's error code, and any new leader with its epoch."""
        code = kafka_code(error) if topic else KafkaErrorCode.UNKNOWN_TOPIC_ID
        leader = (
            self.hints.current_leader(topic, partition, code)
            if self._version >= _LEADER_HINT_VERSION
            else None
        )
        if code == KafkaErrorCode.OFFSET_OUT_OF_RANGE and is_restoring(self._node.state):
            code = KafkaErrorCode.NOT_LEADER_OR_FOLLOWER  # retry, and do not reset
        return _CODES.get(code, code), leader


def _bytes_max(topic: str, requested: int) -> int:
    return max(0, min(requested, FETCH_BYTES_MAX) if topic == COORDINATION_TOPIC else requested)


def _gap_batch(next_offset: int) -> bytes:
    """An empty batch that moves a consumer's position past omitted batches."""
    return encode_batch([b""], base_timestamp_ms=0, flags=_CONTROL, base_offset=next_offset - 1)


def to_kafka_batches(
    batches: bytes, remaining_bytes: int = TRANSLATED_BYTES_MAX
) -> tuple[bytes, int]:
    """Convert stored batches to Kafka's format, within a response's conversion budget.

    Batches stored in Kafka's format do not count against the budget. The budget is needed because a
    compressed native batch of a few hundred bytes may hold a million records. The consumer gets any
    omitted batches in its next fetch.

    Returns:
        The leading batches, and the budget that is left for other partitions.

    Raises:
        BatchError: A batch is corrupt.
    """
    restored, at = restore_joined_batches(batches := bytes(batches), 0)
    chunks = [restored] if restored else []  # joining a single chunk copies nothing
    while at < len(batches) and remaining_bytes > 0:
        translated, at, remaining_bytes = translate_regular_batches(
            batches, at, remaining_bytes, _RECORD_BYTES
        )
        if not translated:
            header = read_batch_header(batches, at)
            remaining_bytes -= header.columns_length + _RECORD_BYTES * header.record_count
            translated = unwrap_record_batch(memoryview(batches)[at:], verify=False)
            at += header.length
        restored, at = restore_joined_batches(batches, at)
        chunks += (translated, restored) if restored else (translated,)
    return b"".join(chunks), remaining_bytes
