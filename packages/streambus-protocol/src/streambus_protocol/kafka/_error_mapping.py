"""The mapping from StreamBus's error codes to Kafka's."""

from __future__ import annotations

from streambus_protocol._error_code import ErrorCode
from streambus_protocol.kafka._error_codes import KafkaErrorCode

_CODES = {
    ErrorCode.NONE: KafkaErrorCode.NONE,
    ErrorCode.MALFORMED_REQUEST: KafkaErrorCode.INVALID_REQUEST,
    ErrorCode.UNSUPPORTED_VERSION: KafkaErrorCode.UNSUPPORTED_VERSION,
    ErrorCode.UNSUPPORTED_API: KafkaErrorCode.UNSUPPORTED_VERSION,
    ErrorCode.FRAME_TOO_LARGE: KafkaErrorCode.MESSAGE_TOO_LARGE,
    ErrorCode.CORRUPT_BATCH: KafkaErrorCode.CORRUPT_MESSAGE,
    ErrorCode.MESSAGE_TOO_LARGE: KafkaErrorCode.MESSAGE_TOO_LARGE,
    ErrorCode.UNSUPPORTED_CODEC: KafkaErrorCode.UNSUPPORTED_COMPRESSION_TYPE,
    ErrorCode.UNKNOWN_TOPIC: KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNKNOWN_PARTITION: KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.TOPIC_EXISTS: KafkaErrorCode.TOPIC_ALREADY_EXISTS,
    ErrorCode.INVALID_TOPIC_NAME: KafkaErrorCode.INVALID_TOPIC_EXCEPTION,
    ErrorCode.INVALID_PARTITIONS: KafkaErrorCode.INVALID_PARTITIONS,
    ErrorCode.INVALID_REPLICATION_FACTOR: KafkaErrorCode.INVALID_REPLICATION_FACTOR,
    ErrorCode.INVALID_CONFIG: KafkaErrorCode.INVALID_CONFIG,
    ErrorCode.INVALID_REQUEST: KafkaErrorCode.INVALID_REQUEST,
    ErrorCode.OFFSET_OUT_OF_RANGE: KafkaErrorCode.OFFSET_OUT_OF_RANGE,
    ErrorCode.NOT_LEADER: KafkaErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.LEADER_NOT_AVAILABLE: KafkaErrorCode.LEADER_NOT_AVAILABLE,
    ErrorCode.NOT_ENOUGH_REPLICAS: KafkaErrorCode.NOT_ENOUGH_REPLICAS,
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND: KafkaErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    ErrorCode.FENCED_LEADER_EPOCH: KafkaErrorCode.FENCED_LEADER_EPOCH,
    ErrorCode.UNKNOWN_LEADER_EPOCH: KafkaErrorCode.UNKNOWN_LEADER_EPOCH,
    ErrorCode.STORAGE_FULL: KafkaErrorCode.KAFKA_STORAGE_ERROR,
    ErrorCode.STORAGE_FAILED: KafkaErrorCode.KAFKA_STORAGE_ERROR,
    ErrorCode.BROKER_SHUTTING_DOWN: KafkaErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.NOT_CONTROLLER: KafkaErrorCode.NOT_CONTROLLER,
    ErrorCode.WRONG_CLUSTER: KafkaErrorCode.INCONSISTENT_CLUSTER_ID,
    ErrorCode.UNKNOWN_PRODUCER_ID: KafkaErrorCode.UNKNOWN_PRODUCER_ID,
    ErrorCode.OUT_OF_ORDER_SEQUENCE: KafkaErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    ErrorCode.DUPLICATE_SEQUENCE: KafkaErrorCode.DUPLICATE_SEQUENCE_NUMBER,
    ErrorCode.INVALID_PRODUCER_EPOCH: KafkaErrorCode.INVALID_PRODUCER_EPOCH,
    ErrorCode.TRANSACTION_ENDED: KafkaErrorCode.INVALID_TXN_STATE,
    ErrorCode.UNKNOWN_BROKER: KafkaErrorCode.BROKER_ID_NOT_REGISTERED,
    ErrorCode.NO_REASSIGNMENT: KafkaErrorCode.NO_REASSIGNMENT_IN_PROGRESS,
    ErrorCode.MISSING_KEY: KafkaErrorCode.INVALID_RECORD,
    ErrorCode.UNKNOWN_SCHEMA: KafkaErrorCode.INVALID_RECORD,
    ErrorCode.INVALID_TIMESTAMP: KafkaErrorCode.INVALID_TIMESTAMP,
    ErrorCode.INVALID_ASSIGNMENT: KafkaErrorCode.INVALID_REPLICA_ASSIGNMENT,
    ErrorCode.NOT_AUTHENTICATED: KafkaErrorCode.SASL_AUTHENTICATION_FAILED,
    ErrorCode.NOT_ALLOWED: KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED,
    ErrorCode.TOPIC_IS_IMPORTING: KafkaErrorCode.POLICY_VIOLATION,
    ErrorCode.OFFSET_NOT_AVAILABLE: KafkaErrorCode.OFFSET_NOT_AVAILABLE,
}


def kafka_code_of(code: ErrorCode) -> KafkaErrorCode:
    """The Kafka error code that makes a client react as a native client does to ``code``.

    A code without a counterpart becomes REQUEST_TIMED_OUT if a retry may help: Kafka's
    clients give up on UNKNOWN_SERVER_ERROR.
    """
    found = _CODES.get(code)
    if found is None:
        retry = code.retriable
        return KafkaErrorCode.REQUEST_TIMED_OUT if retry else KafkaErrorCode.UNKNOWN_SERVER_ERROR
    return found
