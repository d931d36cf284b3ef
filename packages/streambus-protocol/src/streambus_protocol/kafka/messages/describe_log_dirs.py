"""Kafka's DescribeLogDirs API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class DescribableLogDirTopic(NamedTuple):
    """One of ``DescribeLogDirsRequest.topics``."""

    topic: str = ""
    partitions: tuple[Int32, ...] = ()


class DescribeLogDirsRequest(NamedTuple):
    """A request of the DescribeLogDirs API."""

    topics: tuple[DescribableLogDirTopic, ...] | None = ()


class DescribeLogDirsPartition(NamedTuple):
    """One of ``DescribeLogDirsTopic.partitions``."""

    partition_index: Int32 = 0
    partition_size: Int64 = 0
    offset_lag: Int64 = 0
    is_future_key: bool = False


class DescribeLogDirsTopic(NamedTuple):
    """One of ``DescribeLogDirsResult.topics``."""

    name: str = ""
    partitions: tuple[DescribeLogDirsPartition, ...] = ()


class DescribeLogDirsResult(NamedTuple):
    """One of ``DescribeLogDirsResponse.results``."""

    error_code: Int16 = 0
    log_dir: str = ""
    topics: tuple[DescribeLogDirsTopic, ...] = ()
    total_bytes: Annotated[Int64, "4+ ignorable"] = -1
    usable_bytes: Annotated[Int64, "4+ ignorable"] = -1
    is_cordoned: Annotated[bool, "5+ ignorable"] = False


class DescribeLogDirsResponse(NamedTuple):
    """A response of the DescribeLogDirs API."""

    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "3+ ignorable"] = 0
    results: tuple[DescribeLogDirsResult, ...] = ()
