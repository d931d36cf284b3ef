"""Kafka's ListTransactions API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class ListTransactionsRequest(NamedTuple):
    """A request of the ListTransactions API."""

    state_filters: tuple[str, ...] = ()
    producer_id_filters: tuple[Int64, ...] = ()
    duration_filter: Annotated[Int64, "1+"] = -1
    transactional_id_pattern: Annotated[str | None, "2+"] = None


class TransactionState(NamedTuple):
    """One of ``ListTransactionsResponse.transaction_states``."""

    transactional_id: str = ""
    producer_id: Int64 = 0
    transaction_state: str = ""


class ListTransactionsResponse(NamedTuple):
    """A response of the ListTransactions API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    unknown_state_filters: tuple[str, ...] = ()
    transaction_states: tuple[TransactionState, ...] = ()
