"""Kafka's CreateAcls API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class AclCreation(NamedTuple):
    """One of ``CreateAclsRequest.creations``."""

    resource_type: Int8 = 0
    resource_name: str = ""
    resource_pattern_type: Int8 = 3
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class CreateAclsRequest(NamedTuple):
    """A request of the CreateAcls API."""

    creations: tuple[AclCreation, ...] = ()


class AclCreationResult(NamedTuple):
    """One of ``CreateAclsResponse.results``."""

    error_code: Int16 = 0
    error_message: str | None = ""


class CreateAclsResponse(NamedTuple):
    """A response of the CreateAcls API."""

    throttle_time_ms: Int32 = 0
    results: tuple[AclCreationResult, ...] = ()
