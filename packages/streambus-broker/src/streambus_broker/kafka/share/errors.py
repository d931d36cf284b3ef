"""Kafka's error codes for share groups.

Clients treat a code that Kafka never sends in a field as fatal, so partitions have a mapping
of their own.
"""

from __future__ import annotations

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple
from streambus_protocol.kafka import KafkaErrorCode as Code

_PARTITION_CODES: dict[int, Code] = {
    ErrorCode.NONE: Code.NONE,
    ErrorCode.QUEUE_LIMIT_REACHED: Code.NONE,
    ErrorCode.LOCK_LOST: Code.INVALID_RECORD_STATE,
    ErrorCode.CORRUPT_BATCH: Code.CORRUPT_MESSAGE,
    ErrorCode.INTERNAL: Code.UNKNOWN_SERVER_ERROR,
    ErrorCode.INVALID_CONFIG: Code.TOPIC_AUTHORIZATION_FAILED,
    ErrorCode.STORAGE_FAILED: Code.KAFKA_STORAGE_ERROR,
    ErrorCode.STORAGE_FULL: Code.KAFKA_STORAGE_ERROR,
    ErrorCode.UNKNOWN_GROUP: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNKNOWN_PARTITION: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNKNOWN_TOPIC: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.WRONG_GROUP_KIND: Code.UNKNOWN_TOPIC_OR_PARTITION,
}


class Outcome(NamedTuple):
    """An error code and its message, in the order of Kafka's fields."""

    code: int = Code.NONE
    message: str | None = None


OK = Outcome()
TOPIC_DENIED = Outcome(Code.TOPIC_AUTHORIZATION_FAILED, "the caller may not use this topic")
NO_PARTITION = Outcome(Code.UNKNOWN_TOPIC_OR_PARTITION, "there is no such topic or partition")


class ShareError(RefusedError):
    """A refusal whose Kafka code has no native equivalent."""

    def __init__(self, code: Code, detail: str) -> None:
        super().__init__(ErrorCode.INVALID_REQUEST, detail)
        self.outcome = Outcome(code, detail)


def partition_outcome(code: int, detail: str | None) -> Outcome:
    """Translate a partition's result. By default the client looks up the leader, and goes on."""
    found = _PARTITION_CODES.get(code, Code.NOT_LEADER_OR_FOLLOWER)
    return Outcome(found, detail) if found else OK
