"""Kafka's AddOffsetsToTxn API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class AddOffsetsToTxnRequest(NamedTuple):
    """A request of the AddOffsetsToTxn API."""

    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    group_id: str = ""


class AddOffsetsToTxnResponse(NamedTuple):
    """A response of the AddOffsetsToTxn API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
