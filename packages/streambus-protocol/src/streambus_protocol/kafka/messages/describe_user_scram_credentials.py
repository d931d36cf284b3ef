"""Kafka's DescribeUserScramCredentials API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class UserName(NamedTuple):
    """One of ``DescribeUserScramCredentialsRequest.users``."""

    name: str = ""


class DescribeUserScramCredentialsRequest(NamedTuple):
    """A request of the DescribeUserScramCredentials API."""

    users: tuple[UserName, ...] | None = ()


class CredentialInfo(NamedTuple):
    """One of ``DescribeUserScramCredentialsResult.credential_infos``."""

    mechanism: Int8 = 0
    iterations: Int32 = 0


class DescribeUserScramCredentialsResult(NamedTuple):
    """One of ``DescribeUserScramCredentialsResponse.results``."""

    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = ""
    credential_infos: tuple[CredentialInfo, ...] = ()


class DescribeUserScramCredentialsResponse(NamedTuple):
    """A response of the DescribeUserScramCredentials API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""
    results: tuple[DescribeUserScramCredentialsResult, ...] = ()
