"""AUTHENTICATE and ALTER_USER: logins and user management."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import RemoveUser, SetPassword
from streambus_broker.controller.grants import ADMIN, ROLE
from streambus_broker.controller.revocations import TOKEN
from streambus_broker.errors import RefusedError
from streambus_broker.requests.certificates import revoke_until_now
from streambus_broker.security.principal import USER, is_valid_user_name
from streambus_protocol import (
    AlterUserRequest,
    AlterUserResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    ErrorCode,
    UserInfo,
)

if TYPE_CHECKING:
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.requests.logins import Authenticator

_SECRET_BYTES = 32


class UsersApi:
    """Handles AUTHENTICATE and ALTER_USER.

    Args:
        node: This broker.
        quorum: The metadata quorum.
        logins: Authenticates clients.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum, logins: Authenticator) -> None:
        self._node = node
        self._quorum = quorum
        self._logins = logins

    async def authenticate(self, call: Call, request: AuthenticateRequest) -> AuthenticateResponse:
        """Handle AUTHENTICATE: process one message of a SASL login."""
        response = await self._logins.step(call.connection, request.mechanism, request.data)
        return AuthenticateResponse(0, None, response.data, response.session_ms)

    async def alter(self, call: Call, request: AlterUserRequest) -> AlterUserResponse:
        """Handle ALTER_USER: add, remove or list users, or change a password."""
        del call
        try:
            await self._alter(request)
        except RefusedError as error:
            return AlterUserResponse(error.code, error.detail, ())
        state = self._node.state
        users = tuple(
            UserInfo(
                name,
                tuple(state.users.passwords.get(name, ())),
                tuple(map(str, state.grants.get(name, ()))),
            )
            for name in sorted({*state.users.passwords, *state.grants})
            if not name.startswith(ROLE)
        )
        return AlterUserResponse(0, None, users)

    async def _remove(self, user: str) -> None:
        """End every credential of a name. The user is listed until the last step has succeeded.

        A name without a password or grants can still have a certificate, and use ``User:*`` ACLs.
        The certificates of ``admin`` stay, because that user always exists.
        """
        kinds = (USER, TOKEN) if user != ADMIN and is_valid_user_name(user) else ()
        for kind in kinds:
            await revoke_until_now(self._node, self._quorum, f"{kind} {user}")
        try:
            await self._quorum.propose(RemoveUser(user))
        except RefusedError as error:
            if not kinds or error.code != ErrorCode.INVALID_REQUEST:
                raise
            detail = f"{error.detail}; any certificates and tokens of that name are now revoked"
            raise RefusedError(error.code, detail) from error

    async def _alter(self, request: AlterUserRequest) -> None:
        if request.action in ("add", "password"):
            secret = self._node.random.randbytes(_SECRET_BYTES)
            is_new = request.action == "add"
            await self._quorum.propose(SetPassword(request.user, is_new, request.keys, secret))
        elif request.action == "remove":
            if request.user.startswith(ROLE):  # only administrators change grants
                detail = f"{request.user!r:.120} is a role; see `streambus role`"
                raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
            await self._remove(request.user)
        elif request.action != "list":
            detail = f"{request.action!r:.60} is not an action; use add, password, remove or list"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
