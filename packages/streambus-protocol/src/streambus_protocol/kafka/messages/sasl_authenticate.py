"""Kafka's SaslAuthenticate API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int64


class SaslAuthenticateRequest(NamedTuple):
    """A request of the SaslAuthenticate API."""

    auth_bytes: bytes = b""


class SaslAuthenticateResponse(NamedTuple):
    """A response of the SaslAuthenticate API."""

    error_code: Int16 = 0
    error_message: str | None = ""
    auth_bytes: bytes = b""
    session_lifetime_ms: Annotated[Int64, "1+ ignorable"] = 0
