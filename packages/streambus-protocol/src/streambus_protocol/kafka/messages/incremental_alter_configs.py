"""Kafka's IncrementalAlterConfigs API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class AlterableConfig(NamedTuple):
    """One of ``AlterConfigsResource.configs``."""

    name: str = ""
    config_operation: Int8 = 0
    value: str | None = ""


class AlterConfigsResource(NamedTuple):
    """One of ``IncrementalAlterConfigsRequest.resources``."""

    resource_type: Int8 = 0
    resource_name: str = ""
    configs: tuple[AlterableConfig, ...] = ()


class IncrementalAlterConfigsRequest(NamedTuple):
    """A request of the IncrementalAlterConfigs API."""

    resources: tuple[AlterConfigsResource, ...] = ()
    validate_only: bool = False


class AlterConfigsResourceResponse(NamedTuple):
    """One of ``IncrementalAlterConfigsResponse.responses``."""

    error_code: Int16 = 0
    error_message: str | None = ""
    resource_type: Int8 = 0
    resource_name: str = ""


class IncrementalAlterConfigsResponse(NamedTuple):
    """A response of the IncrementalAlterConfigs API."""

    throttle_time_ms: Int32 = 0
    responses: tuple[AlterConfigsResourceResponse, ...] = ()
