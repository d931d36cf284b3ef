"""Operations on users, passwords and join tokens."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client._arguments import (
    INT_64_MAX,
    validate_duration,
    validate_node_id,
    validate_str,
)
from streambus_client._network.controller import request_controller
from streambus_client.errors import InvalidArgumentError
from streambus_protocol import AlterUserRequest, NewTokenRequest, PasswordKeys

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session

PASSWORD_BYTES = 16
_SALT_BYTES = 16


class User(NamedTuple):
    """A user who has a password or grants.

    Attributes:
        name: The user's name.
        has_password: Whether there is a password; otherwise the user authenticates with a
            certificate.
        grants: The user's grants, such as ``write orders.*``.
    """

    name: str
    has_password: bool
    grants: tuple[str, ...]


def new_password() -> str:
    """Make a password of 128 random bits."""
    return secrets.token_urlsafe(PASSWORD_BYTES)


def alter_user(
    session: Session, action: str, user: str, password: str | None, deadline: float
) -> Operation[list[User]]:
    """Change a user, and return all users.

    The password is not sent: brokers get its SCRAM keys. Deriving them takes some milliseconds.
    """
    user = validate_str("user", user)
    keys = () if password is None else _derive_scram_keys(password)
    request = AlterUserRequest(action, user, keys)
    response = yield from request_controller(session, request, "users", _error_of, deadline)
    return [User(each.name, bool(each.mechanisms), each.grants) for each in response.users]


def new_join_token(
    session: Session, brokers: Iterable[int], lasts_s: float, deadline: float
) -> Operation[str]:
    """Make a token for new brokers."""
    if not isinstance(brokers, Iterable):
        raise InvalidArgumentError("brokers", f"is {brokers!r}; use a list of node ids")
    node_ids = tuple(map(validate_node_id, brokers))
    lasts_ms = min(validate_duration("lasts_s", lasts_s) * 1000, INT_64_MAX)
    request = NewTokenRequest(node_ids, int(lasts_ms))
    response = yield from request_controller(session, request, "token", _error_of, deadline)
    return str(response.token)


def _derive_scram_keys(password: str) -> tuple[PasswordKeys, ...]:
    from streambus_protocol.sasl import SCRAM_SHA_256, SCRAM_SHA_512, make_keys

    if type(password) is not str or not password:
        raise InvalidArgumentError("password", "is empty or not a string")
    return tuple(
        PasswordKeys(mechanism, *make_keys(mechanism, password, secrets.token_bytes(_SALT_BYTES)))
        for mechanism in (SCRAM_SHA_256, SCRAM_SHA_512)
    )


def _error_of(response: Any) -> tuple[int, str | None]:
    return response.error, response.detail
