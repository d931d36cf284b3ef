"""Produce: batches are stored as the client sent them, behind StreamBus's own header."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from streambus_broker.errors import RefusedError
from streambus_broker.kafka.first_batches import FirstBatches, Stream
from streambus_broker.kafka.leader_hints import LeaderHints
from streambus_broker.kafka.translation import Translation, kafka_code
from streambus_broker.network.calls import TURN_S
from streambus_protocol import (
    ACKS_LEADER,
    ACKS_NONE,
    ApiKey,
    ErrorCode,
    ProducePartition,
    ProduceRequest,
)
from streambus_protocol.errors import BatchError, UnsupportedBatchError
from streambus_protocol.kafka import (
    KafkaErrorCode,
    decode_record_batch,
    kafka_code_of,
    read_record_batch_header,
    wrap_produced_batch,
    wrap_record_batch,
)
from streambus_protocol.kafka.messages.produce import (
    BatchIndexAndErrorMessage,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionProduceResponse,
    ProduceResponse,
    TopicProduceResponse,
)

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_protocol.kafka import RecordBatchHeader

_LEADERS_FROM = 10
_TRANSACTIONS_V2_FROM = 12
_FIRST_BATCHES: WeakKeyDictionary[Node, FirstBatches] = WeakKeyDictionary()
_EXPANSION_MAX = 4  # as for native batches: consumers allocate the decompressed size
_RECORD_ERRORS_MAX = 10_000  # the records of a full batch of librdkafka


class ProduceTranslation(Translation):
    """A produce request. An invalid batch is refused here; the other batches proceed."""

    api = ApiKey.PRODUCE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.is_silent = request.acks == ACKS_NONE
        self._refused: dict[tuple[int, int], tuple[KafkaErrorCode, str]] = {}
        self._firsts: dict[tuple[str, int], Stream] = {}
        self._partitions: list[ProducePartition] = []
        self._unchecked = deque(
            (place, number, topic.name, data)
            for place, topic in enumerate(request.topic_data)
            for number, data in enumerate(topic.partition_data)
        )

    @property
    def is_plain(self) -> bool:
        """Whether the response depends only on the native response; known after `check`."""
        return not (self._refused or self._firsts or self.is_silent)

    def check(self) -> bool:
        """Unpack and validate the batches, now that the caller may write to their topics."""
        request, partitions, steady_s = self.request, self._partitions, self.node.steady_s
        stop_s = steady_s() + TURN_S
        while self._unchecked:
            place, number, topic, data = self._unchecked.popleft()
            try:
                batch = self._stored(topic, data.partition_index, data.records)
            except BatchError as error:
                unknown = isinstance(error, UnsupportedBatchError)
                code = KafkaErrorCode.INVALID_RECORD if unknown else kafka_code_of(error.code)
                self._refused[place, number] = (code, str(error))
            except RefusedError as error:
                self._refused[place, number] = (kafka_code(error.code), error.detail)
            else:
                partitions.append(ProducePartition(topic, data.partition_index, batch))
            if self._unchecked and steady_s() >= stop_s:
                return False
        # A producer with acks=0 learns of a failure when the connection closes.
        acks = ACKS_LEADER if self.is_silent else request.acks
        self.native = ProduceRequest(acks, max(0, request.timeout_ms), tuple(partitions))
        if self._refused:  # only authorised producers learn why a batch is invalid
            named = tuple(ProducePartition(topic.name, 0, b"") for topic in request.topic_data)
            self.named = self.native._replace(partitions=named)
        partitions.clear()  # only `native` holds the batches: see `release`
        return True

    def _stored(self, topic: str, partition: int, records: memoryview | None) -> bytes:
        """Validate a partition's batch, and prepend StreamBus's header.

        Raises:
            BatchError: The records are not exactly one valid batch.
            RefusedError: It would overtake its producer's first batch.
        """
        log = self.node.logs.get((topic, partition))
        header, stored = checked_batch(self.node, log, records)
        producer_id = header.producer_id
        if producer_id >= 0 and (log is None or log.producers.epoch_of(producer_id) < 0):
            stream = Stream(topic, partition, producer_id, header.producer_epoch)
            self._check_unknown(stream, header, leads=log is not None and log.leads)
        return stored

    def _check_unknown(self, stream: Stream, header: RecordBatchHeader, *, leads: bool) -> None:
        """Check a batch of a producer that the partition does not know; see `first_batches`.

        Raises:
            RefusedError: The producer's first batch is still missing.
        """
        firsts = _FIRST_BATCHES.setdefault(self.node, FirstBatches())
        is_v2 = self.version >= _TRANSACTIONS_V2_FROM and self.request.transactional_id
        if header.base_sequence == 0:
            firsts.arrived(stream)
            self._firsts[stream.topic, stream.partition] = stream
        elif leads and (is_v2 or stream in firsts):
            detail = f"producer {stream.producer_id} has to send sequence number 0 first"
            raise RefusedError(ErrorCode.OUT_OF_ORDER_SEQUENCE, detail)

    def release(self) -> None:
        """Drop the batches: a producer may have a hundred requests waiting for the disk."""

        def kept(topic: str, data: Any) -> Any:
            log = self.node.logs.get((topic, data.partition_index))
            may_lack_keys = log is not None and "compact" in log.settings.cleanup_policy
            return data if may_lack_keys else data._replace(records=None)

        topics = tuple(
            topic._replace(partition_data=[kept(topic.name, one) for one in topic.partition_data])
            for topic in self.request.topic_data
        )
        self.request, self.native = self.request._replace(topic_data=topics), None

    def to_response(self, found: Any, throttle_ms: int) -> ProduceResponse:
        """Put the outcomes into the request's order."""
        outcomes = iter(found)
        topics = []
        hints = LeaderHints(self.node)
        for place, topic in enumerate(self.request.topic_data):
            responses = []
            for number, data in enumerate(topic.partition_data):
                refused = self._refused.get((place, number))
                if refused is not None:
                    code, detail = refused
                    responses.append(_failed(data.partition_index, code, detail))
                    continue
                error, detail, base_offset, append_time_ms, log_start = next(outcomes)
                if error:
                    code = kafka_code(error) if topic.name else KafkaErrorCode.UNKNOWN_TOPIC_ID
                    failed = _failed(data.partition_index, code, detail)
                    if error == ErrorCode.MISSING_KEY and data.records:
                        failed = failed._replace(record_errors=_without_key(data.records))
                    leader = hints.of(topic.name, data.partition_index, code)
                    if leader is not None and self.version >= _LEADERS_FROM:
                        failed = failed._replace(current_leader=LeaderIdAndEpoch(*leader))
                    responses.append(failed)
                else:
                    first = self._firsts.get((topic.name, data.partition_index))
                    if first is not None:
                        _FIRST_BATCHES[self.node].stored(first)
                    responses.append(
                        PartitionProduceResponse(
                            data.partition_index, 0, base_offset, append_time_ms, log_start
                        )
                    )
            topics.append(TopicProduceResponse(topic.name, topic.topic_id, tuple(responses)))
        response = ProduceResponse(tuple(topics), throttle_ms)
        if hints.endpoints and self.version >= _LEADERS_FROM:
            nodes = tuple(NodeEndpoint(*one) for one in hints.endpoints.values())
            response = response._replace(node_endpoints=nodes)
        return response

    def refused(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every batch."""
        count = sum(len(topic.partition_data) for topic in self.request.topic_data)
        self._refused.clear()
        return [(code, detail, -1, -1, -1)] * count


def checked_batch(
    node: Node, log: PartitionLog | None, records: memoryview | None
) -> tuple[RecordBatchHeader, bytes]:
    """Validate a partition's batch; return Kafka's header and the batch to store.

    Raises:
        BatchError: The records are not exactly one valid batch.
    """
    if not records:
        raise UnsupportedBatchError("a partition without a batch")
    if log is None:  # the partition is not here, and nothing limits the decompression
        return read_record_batch_header(records), wrap_record_batch(records)
    checks, limit = node.config.kafka_check_records, _EXPANSION_MAX * log.settings.max_message_bytes
    return wrap_produced_batch(records, check_inside=checks, decompressed_bytes_max=limit)


def _failed(partition: int, code: KafkaErrorCode, detail: str | None) -> PartitionProduceResponse:
    return PartitionProduceResponse(partition, code, -1, error_message=detail)


def _without_key(batch: memoryview) -> tuple[BatchIndexAndErrorMessage, ...]:
    """List the records that lack a key (KIP-467), so that the client can retry the rest."""
    columns = decode_record_batch(batch, verify=False)
    keys = columns.keys or (None,) * len(columns.values)
    detail = "a record of a compacted topic needs a key"
    places = islice((place for place, key in enumerate(keys) if key is None), _RECORD_ERRORS_MAX)
    return tuple(BatchIndexAndErrorMessage(place, detail) for place in places)


def has_failed(response: ProduceResponse) -> bool:
    """Whether any batch was refused."""
    return any(one.error_code for topic in response.responses for one in topic.partition_responses)
