"""Kafka's ListConfigResources API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class ListConfigResourcesRequest(NamedTuple):
    """A request of the ListConfigResources API."""

    resource_types: Annotated[tuple[Int8, ...], "1+"] = ()


class ConfigResource(NamedTuple):
    """One of ``ListConfigResourcesResponse.config_resources``."""

    resource_name: str = ""
    resource_type: Annotated[Int8, "1+ ignorable"] = 16


class ListConfigResourcesResponse(NamedTuple):
    """A response of the ListConfigResources API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    config_resources: tuple[ConfigResource, ...] = ()
