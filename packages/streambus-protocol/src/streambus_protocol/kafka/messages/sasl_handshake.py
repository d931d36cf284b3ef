"""Kafka's SaslHandshake API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16


class SaslHandshakeRequest(NamedTuple):
    """A request of the SaslHandshake API."""

    mechanism: str = ""


class SaslHandshakeResponse(NamedTuple):
    """A response of the SaslHandshake API."""

    error_code: Int16 = 0
    mechanisms: tuple[str, ...] = ()
