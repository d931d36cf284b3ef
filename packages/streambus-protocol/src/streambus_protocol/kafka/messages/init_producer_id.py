"""Kafka's InitProducerId API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class InitProducerIdRequest(NamedTuple):
    """A request of the InitProducerId API."""

    transactional_id: str | None = ""
    transaction_timeout_ms: Int32 = 0
    producer_id: Annotated[Int64, "3+"] = -1
    producer_epoch: Annotated[Int16, "3+"] = -1
    enable2_pc: Annotated[bool, "6+"] = False
    keep_prepared_txn: Annotated[bool, "6+"] = False


class InitProducerIdResponse(NamedTuple):
    """A response of the InitProducerId API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Int64 = -1
    producer_epoch: Int16 = 0
    ongoing_txn_producer_id: Annotated[Int64, "6+"] = -1
    ongoing_txn_producer_epoch: Annotated[Int16, "6+"] = -1
