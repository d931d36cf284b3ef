"""Kafka's ApiVersions API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class ApiVersionsRequest(NamedTuple):
    """A request of the ApiVersions API."""

    client_software_name: Annotated[str, "3+ ignorable"] = ""
    client_software_version: Annotated[str, "3+ ignorable"] = ""
    cluster_id: Annotated[str | None, "5+ ignorable"] = None
    node_id: Annotated[Int32, "5+ ignorable"] = -1


class ApiVersion(NamedTuple):
    """One of ``ApiVersionsResponse.api_keys``."""

    api_key: Int16 = 0
    min_version: Int16 = 0
    max_version: Int16 = 0


class SupportedFeatureKey(NamedTuple):
    """One of ``ApiVersionsResponse.supported_features``."""

    name: str = ""
    min_version: Int16 = 0
    max_version: Int16 = 0


class FinalizedFeatureKey(NamedTuple):
    """One of ``ApiVersionsResponse.finalized_features``."""

    name: str = ""
    max_version_level: Int16 = 0
    min_version_level: Int16 = 0


class ApiVersionsResponse(NamedTuple):
    """A response of the ApiVersions API."""

    error_code: Int16 = 0
    api_keys: tuple[ApiVersion, ...] = ()
    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    supported_features: Annotated[tuple[SupportedFeatureKey, ...], "3+ tag 0 ignorable"] = ()
    finalized_features_epoch: Annotated[Int64, "3+ tag 1 ignorable"] = -1
    finalized_features: Annotated[tuple[FinalizedFeatureKey, ...], "3+ tag 2 ignorable"] = ()
    zk_migration_ready: Annotated[bool, "3+ tag 3 ignorable"] = False
