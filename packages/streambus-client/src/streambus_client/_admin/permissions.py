"""Tests the caller's own permissions. Only administrators may list grants and ACLs.

A broker authorizes a request before it handles it. So each test is a request that needs the
permission, but can have no effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._arguments import validate_str
from streambus_client._network.operations import request_any, request_one
from streambus_client.errors import BrokerError, InvalidArgumentError, NotAllowedError
from streambus_protocol import (
    CommitOffsetsRequest,
    CreateTopicsRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    HealthRequest,
    NewTopic,
    ProducePartition,
    ProduceRequest,
)

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session

_NO_PARTITION = 2**31 - 1


def _request_for(operation: str, name: str) -> tuple[Any, ...]:
    match operation:
        case "read":
            return FetchRequest(0, 0, 1, (FetchPartition(name, _NO_PARTITION, 0, -1, 1),))
        case "write":
            return ProduceRequest(1, 1000, (ProducePartition(name, _NO_PARTITION, b""),))
        case "create":
            return CreateTopicsRequest((NewTopic(name, 1, -1, {}),), 1000, validate_only=True)
        case "join":
            return CommitOffsetsRequest(name, "", ())
    raise InvalidArgumentError("operation", f"is {operation!r}; use read, write, create or join")


def check_permission(
    session: Session, operation: str, name: str, deadline: float
) -> Operation[None]:
    """Raise `NotAllowedError` unless the caller may perform the operation."""
    request = _request_for(operation, validate_str("name", name))
    _, address = yield from request_any(session, HealthRequest(), deadline)
    try:
        yield from request_one(session, address, request, max(deadline - session.clock(), 1))
    except BrokerError as error:
        # A busy or starting broker has not decided; other errors follow the authorization.
        if isinstance(error, NotAllowedError) or error.code == ErrorCode.TOO_BUSY:
            raise
