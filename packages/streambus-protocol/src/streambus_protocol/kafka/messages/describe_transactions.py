"""Kafka's DescribeTransactions API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class DescribeTransactionsRequest(NamedTuple):
    """A request of the DescribeTransactions API."""

    transactional_ids: tuple[str, ...] = ()


class TopicData(NamedTuple):
    """One of ``TransactionState.topics``."""

    topic: str = ""
    partitions: tuple[Int32, ...] = ()


class TransactionState(NamedTuple):
    """One of ``DescribeTransactionsResponse.transaction_states``."""

    error_code: Int16 = 0
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_timeout_ms: Int32 = 0
    transaction_start_time_ms: Int64 = 0
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    topics: tuple[TopicData, ...] = ()


class DescribeTransactionsResponse(NamedTuple):
    """A response of the DescribeTransactions API."""

    throttle_time_ms: Int32 = 0
    transaction_states: tuple[TransactionState, ...] = ()
