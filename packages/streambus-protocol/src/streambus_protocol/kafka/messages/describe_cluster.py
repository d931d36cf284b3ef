"""Kafka's DescribeCluster API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class DescribeClusterRequest(NamedTuple):
    """A request of the DescribeCluster API."""

    include_cluster_authorized_operations: bool = False
    endpoint_type: Annotated[Int8, "1+"] = 1
    include_fenced_brokers: Annotated[bool, "2+"] = False


class DescribeClusterBroker(NamedTuple):
    """One of ``DescribeClusterResponse.brokers``."""

    broker_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None
    is_fenced: Annotated[bool, "2+"] = False


class DescribeClusterResponse(NamedTuple):
    """A response of the DescribeCluster API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    endpoint_type: Annotated[Int8, "1+"] = 1
    cluster_id: str = ""
    controller_id: Int32 = -1
    brokers: tuple[DescribeClusterBroker, ...] = ()
    cluster_authorized_operations: Int32 = -2147483648
