"""Kafka's EndTxn API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class EndTxnRequest(NamedTuple):
    """A request of the EndTxn API."""

    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    committed: bool = False


class EndTxnResponse(NamedTuple):
    """A response of the EndTxn API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Annotated[Int64, "5+ ignorable"] = -1
    producer_epoch: Annotated[Int16, "5+ ignorable"] = -1
