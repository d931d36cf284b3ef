"""Kafka's FindCoordinator API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class FindCoordinatorRequest(NamedTuple):
    """A request of the FindCoordinator API."""

    key: Annotated[str, "0-3"] = ""
    key_type: Annotated[Int8, "1+"] = 0
    coordinator_keys: Annotated[tuple[str, ...], "4+"] = ()


class Coordinator(NamedTuple):
    """One of ``FindCoordinatorResponse.coordinators``."""

    key: str = ""
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""


class FindCoordinatorResponse(NamedTuple):
    """A response of the FindCoordinator API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    error_code: Annotated[Int16, "0-3"] = 0
    error_message: Annotated[str | None, "1-3 ignorable"] = ""
    node_id: Annotated[Int32, "0-3"] = 0
    host: Annotated[str, "0-3"] = ""
    port: Annotated[Int32, "0-3"] = 0
    coordinators: Annotated[tuple[Coordinator, ...], "4+"] = ()
