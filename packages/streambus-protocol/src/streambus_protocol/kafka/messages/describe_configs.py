"""Kafka's DescribeConfigs API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class DescribeConfigsResource(NamedTuple):
    """One of ``DescribeConfigsRequest.resources``."""

    resource_type: Int8 = 0
    resource_name: str = ""
    configuration_keys: tuple[str, ...] | None = ()


class DescribeConfigsRequest(NamedTuple):
    """A request of the DescribeConfigs API."""

    resources: tuple[DescribeConfigsResource, ...] = ()
    include_synonyms: bool = False
    include_documentation: Annotated[bool, "3+"] = False


class DescribeConfigsSynonym(NamedTuple):
    """One of ``DescribeConfigsResourceResult.synonyms``."""

    name: str = ""
    value: str | None = ""
    source: Int8 = 0


class DescribeConfigsResourceResult(NamedTuple):
    """One of ``DescribeConfigsResult.configs``."""

    name: str = ""
    value: str | None = ""
    read_only: bool = False
    config_source: Int8 = -1
    is_sensitive: bool = False
    synonyms: tuple[DescribeConfigsSynonym, ...] = ()
    config_type: Annotated[Int8, "3+ ignorable"] = 0
    documentation: Annotated[str | None, "3+ ignorable"] = ""


class DescribeConfigsResult(NamedTuple):
    """One of ``DescribeConfigsResponse.results``."""

    error_code: Int16 = 0
    error_message: str | None = ""
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: tuple[DescribeConfigsResourceResult, ...] = ()


class DescribeConfigsResponse(NamedTuple):
    """A response of the DescribeConfigs API."""

    throttle_time_ms: Int32 = 0
    results: tuple[DescribeConfigsResult, ...] = ()
