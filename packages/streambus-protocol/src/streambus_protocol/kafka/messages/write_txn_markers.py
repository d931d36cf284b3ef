"""Kafka's WriteTxnMarkers API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32, Int64


class WritableTxnMarkerTopic(NamedTuple):
    """One of ``WritableTxnMarker.topics``."""

    name: str = ""
    partition_indexes: tuple[Int32, ...] = ()


class WritableTxnMarker(NamedTuple):
    """One of ``WriteTxnMarkersRequest.markers``."""

    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    transaction_result: bool = False
    topics: tuple[WritableTxnMarkerTopic, ...] = ()
    coordinator_epoch: Int32 = 0
    transaction_version: Annotated[Int8, "2+ ignorable"] = 0


class WriteTxnMarkersRequest(NamedTuple):
    """A request of the WriteTxnMarkers API."""

    markers: tuple[WritableTxnMarker, ...] = ()


class WritableTxnMarkerPartitionResult(NamedTuple):
    """One of ``WritableTxnMarkerTopicResult.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0


class WritableTxnMarkerTopicResult(NamedTuple):
    """One of ``WritableTxnMarkerResult.topics``."""

    name: str = ""
    partitions: tuple[WritableTxnMarkerPartitionResult, ...] = ()


class WritableTxnMarkerResult(NamedTuple):
    """One of ``WriteTxnMarkersResponse.markers``."""

    producer_id: Int64 = 0
    topics: tuple[WritableTxnMarkerTopicResult, ...] = ()


class WriteTxnMarkersResponse(NamedTuple):
    """A response of the WriteTxnMarkers API."""

    markers: tuple[WritableTxnMarkerResult, ...] = ()
