"""Kafka's AddPartitionsToTxn API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class AddPartitionsToTxnTopic(NamedTuple):
    """One of ``AddPartitionsToTxnTransaction.topics``."""

    name: str = ""
    partitions: tuple[Int32, ...] = ()


class AddPartitionsToTxnTransaction(NamedTuple):
    """One of ``AddPartitionsToTxnRequest.transactions``."""

    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    verify_only: bool = False
    topics: tuple[AddPartitionsToTxnTopic, ...] = ()


class AddPartitionsToTxnRequest(NamedTuple):
    """A request of the AddPartitionsToTxn API."""

    transactions: Annotated[tuple[AddPartitionsToTxnTransaction, ...], "4+"] = ()
    v3_and_below_transactional_id: Annotated[str, "0-3"] = ""
    v3_and_below_producer_id: Annotated[Int64, "0-3"] = 0
    v3_and_below_producer_epoch: Annotated[Int16, "0-3"] = 0
    v3_and_below_topics: Annotated[tuple[AddPartitionsToTxnTopic, ...], "0-3"] = ()


class AddPartitionsToTxnPartitionResult(NamedTuple):
    """One of ``AddPartitionsToTxnTopicResult.results_by_partition``."""

    partition_index: Int32 = 0
    partition_error_code: Int16 = 0


class AddPartitionsToTxnTopicResult(NamedTuple):
    """One of ``AddPartitionsToTxnResult.topic_results``."""

    name: str = ""
    results_by_partition: tuple[AddPartitionsToTxnPartitionResult, ...] = ()


class AddPartitionsToTxnResult(NamedTuple):
    """One of ``AddPartitionsToTxnResponse.results_by_transaction``."""

    transactional_id: str = ""
    topic_results: tuple[AddPartitionsToTxnTopicResult, ...] = ()


class AddPartitionsToTxnResponse(NamedTuple):
    """A response of the AddPartitionsToTxn API."""

    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "4+ ignorable"] = 0
    results_by_transaction: Annotated[tuple[AddPartitionsToTxnResult, ...], "4+"] = ()
    results_by_topic_v3_and_below: Annotated[tuple[AddPartitionsToTxnTopicResult, ...], "0-3"] = ()
