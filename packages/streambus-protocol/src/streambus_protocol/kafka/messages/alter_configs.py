"""Kafka's AlterConfigs API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class AlterableConfig(NamedTuple):
    """One of ``AlterConfigsResource.configs``."""

    name: str = ""
    value: str | None = ""


class AlterConfigsResource(NamedTuple):
    """One of ``AlterConfigsRequest.resources``."""

    resource_type: Int8 = 0
    resource_name: str = ""
    configs: tuple[AlterableConfig, ...] = ()


class AlterConfigsRequest(NamedTuple):
    """A request of the AlterConfigs API."""

    resources: tuple[AlterConfigsResource, ...] = ()
    validate_only: bool = False


class AlterConfigsResourceResponse(NamedTuple):
    """One of ``AlterConfigsResponse.responses``."""

    error_code: Int16 = 0
    error_message: str | None = ""
    resource_type: Int8 = 0
    resource_name: str = ""


class AlterConfigsResponse(NamedTuple):
    """A response of the AlterConfigs API."""

    throttle_time_ms: Int32 = 0
    responses: tuple[AlterConfigsResourceResponse, ...] = ()
