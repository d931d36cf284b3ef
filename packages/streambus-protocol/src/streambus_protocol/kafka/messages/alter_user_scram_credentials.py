"""Kafka's AlterUserScramCredentials API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class ScramCredentialDeletion(NamedTuple):
    """One of ``AlterUserScramCredentialsRequest.deletions``."""

    name: str = ""
    mechanism: Int8 = 0


class ScramCredentialUpsertion(NamedTuple):
    """One of ``AlterUserScramCredentialsRequest.upsertions``."""

    name: str = ""
    mechanism: Int8 = 0
    iterations: Int32 = 0
    salt: bytes = b""
    salted_password: bytes = b""


class AlterUserScramCredentialsRequest(NamedTuple):
    """A request of the AlterUserScramCredentials API."""

    deletions: tuple[ScramCredentialDeletion, ...] = ()
    upsertions: tuple[ScramCredentialUpsertion, ...] = ()


class AlterUserScramCredentialsResult(NamedTuple):
    """One of ``AlterUserScramCredentialsResponse.results``."""

    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = ""


class AlterUserScramCredentialsResponse(NamedTuple):
    """A response of the AlterUserScramCredentials API."""

    throttle_time_ms: Int32 = 0
    results: tuple[AlterUserScramCredentialsResult, ...] = ()
