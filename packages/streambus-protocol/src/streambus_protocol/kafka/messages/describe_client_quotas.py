"""Kafka's DescribeClientQuotas API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Float64, Int8, Int16, Int32


class ComponentData(NamedTuple):
    """One of ``DescribeClientQuotasRequest.components``."""

    entity_type: str = ""
    match_type: Int8 = 0
    match: str | None = ""


class DescribeClientQuotasRequest(NamedTuple):
    """A request of the DescribeClientQuotas API."""

    components: tuple[ComponentData, ...] = ()
    strict: bool = False


class EntityData(NamedTuple):
    """One of ``EntryData.entity``."""

    entity_type: str = ""
    entity_name: str | None = ""


class ValueData(NamedTuple):
    """One of ``EntryData.values``."""

    key: str = ""
    value: Float64 = 0


class EntryData(NamedTuple):
    """One of ``DescribeClientQuotasResponse.entries``."""

    entity: tuple[EntityData, ...] = ()
    values: tuple[ValueData, ...] = ()


class DescribeClientQuotasResponse(NamedTuple):
    """A response of the DescribeClientQuotas API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""
    entries: tuple[EntryData, ...] | None = ()
