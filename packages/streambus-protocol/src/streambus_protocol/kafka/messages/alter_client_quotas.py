"""Kafka's AlterClientQuotas API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Float64, Int16, Int32


class EntityData(NamedTuple):
    """One of ``RequestEntryData.entity``."""

    entity_type: str = ""
    entity_name: str | None = ""


class OpData(NamedTuple):
    """One of ``RequestEntryData.ops``."""

    key: str = ""
    value: Float64 = 0
    remove: bool = False


class RequestEntryData(NamedTuple):
    """One of ``AlterClientQuotasRequest.entries``."""

    entity: tuple[EntityData, ...] = ()
    ops: tuple[OpData, ...] = ()


class AlterClientQuotasRequest(NamedTuple):
    """A request of the AlterClientQuotas API."""

    entries: tuple[RequestEntryData, ...] = ()
    validate_only: bool = False


class ResponseEntryData(NamedTuple):
    """One of ``AlterClientQuotasResponse.entries``."""

    error_code: Int16 = 0
    error_message: str | None = ""
    entity: tuple[EntityData, ...] = ()


class AlterClientQuotasResponse(NamedTuple):
    """A response of the AlterClientQuotas API."""

    throttle_time_ms: Int32 = 0
    entries: tuple[ResponseEntryData, ...] = ()
