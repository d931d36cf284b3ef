"""Errors in Kafka's frames and messages; each is a ``ProtocolError``.

``kafka_code`` is the code that a broker responds with. Errors of record batches are those of
StreamBus's own batches, in ``streambus_protocol.errors``; ``kafka_code_of`` gives Kafka's code for
each of them.
"""

from __future__ import annotations

from streambus_protocol.errors import ProtocolError
from streambus_protocol.kafka._error_codes import KafkaErrorCode


class KafkaProtocolError(ProtocolError):
    """The base class of errors in Kafka's frames and messages.

    Attributes:
        kafka_code: the error code that a broker responds with.
    """

    kafka_code = KafkaErrorCode.INVALID_REQUEST


class KafkaFrameError(KafkaProtocolError):
    """A frame declares an invalid length. The stream is unreadable, so close the connection.

    Attributes:
        length_bytes: the frame's declared length.
        limit_bytes: the receiver's limit.
    """

    def __init__(self, length_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"a frame of {length_bytes} bytes where at most {limit_bytes} are accepted: "
            "the peer does not speak Kafka's protocol, or sends too much at once"
        )
        self.length_bytes = length_bytes
        self.limit_bytes = limit_bytes


class KafkaMessageError(KafkaProtocolError):
    """A message does not match its declaration; see the two subclasses.

    Attributes:
        message: name and version, such as "FetchRequest 12".
        field: the path of the field, such as ``topics[].partitions[].partition``; may be empty.
    """

    def __init__(self, message: str, field: str, problem: str) -> None:
        super().__init__(f"{message}{', ' + field if field else ''}: {problem}")
        self.message = message
        self.field = field


class MalformedKafkaMessageError(KafkaMessageError):
    """The received bytes cannot be decoded as the expected message."""


class InvalidKafkaMessageError(KafkaMessageError):
    """A message to be sent has a wrong value in a field; nothing was encoded."""


class UnsupportedKafkaVersionError(KafkaProtocolError):
    """This codec does not know the API, or not that version of it.

    Attributes:
        api_key: the number of the API.
        version: the version that was asked for.
    """

    kafka_code = KafkaErrorCode.UNSUPPORTED_VERSION

    def __init__(self, api_key: int, version: int, known: str) -> None:
        super().__init__(f"API {api_key}, version {version}: {known}")
        self.api_key = api_key
        self.version = version


class KafkaSettingError(KafkaProtocolError):
    """The value of a Kafka setting is invalid, or needs a feature that StreamBus lacks.

    Attributes:
        key: Kafka's name of the setting.
        value: the refused value.
        problem: why the value is refused.
        remedy: advice on a valid value.
    """

    kafka_code = KafkaErrorCode.INVALID_CONFIG

    def __init__(self, key: str, value: str, problem: str, remedy: str) -> None:
        self.key = key
        self.value = value
        self.problem = problem
        self.remedy = remedy
        super().__init__(f"{key} = {value!r}: {problem}; {remedy}")
