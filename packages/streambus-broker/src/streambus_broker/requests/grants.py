"""The requests that show and change grants and ACLs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.acls import Acl, check_acls
from streambus_broker.controller.commands import AlterAcls, AlterGrants
from streambus_broker.controller.grants import parse_grant
from streambus_broker.errors import RefusedError
from streambus_protocol import (
    AclBinding,
    AlterAclsRequest,
    AlterAclsResponse,
    AlterGrantsRequest,
    AlterGrantsResponse,
)

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.network.calls import Call
    from streambus_broker.quorum.metadata import MetadataQuorum


class GrantsApi:
    """Handles ALTER_GRANTS and ALTER_ACLS.

    Args:
        state: The metadata.
        quorum: The metadata quorum.
    """

    def __init__(self, state: ClusterState, quorum: MetadataQuorum) -> None:
        self._state = state
        self._quorum = quorum

    async def alter(self, call: Call, request: AlterGrantsRequest) -> AlterGrantsResponse:
        """Handle ALTER_GRANTS: list, add or remove access grants."""
        del call
        try:
            add, remove = (
                tuple(tuple(parse_grant(text)) for text in texts)
                for texts in (request.add, request.remove)
            )
            if add or remove:
                await self._quorum.propose(AlterGrants(request.user, add, remove))
        except RefusedError as error:
            return AlterGrantsResponse(error.code, error.detail, {})
        grants = {user: tuple(map(str, each)) for user, each in self._state.grants.items()}
        return AlterGrantsResponse(0, None, grants)

    async def alter_acls(self, call: Call, request: AlterAclsRequest) -> AlterAclsResponse:
        """Handle ALTER_ACLS: list, add or remove Kafka ACLs."""
        del call
        try:
            check_acls(map(Acl._make, request.add), self._state.cluster.level)
            if request.add or request.remove:
                await self._quorum.propose(
                    AlterAcls(tuple(map(tuple, request.add)), tuple(map(tuple, request.remove)))
                )
        except RefusedError as error:
            return AlterAclsResponse(error.code, error.detail, ())
        return AlterAclsResponse(0, None, tuple(map(AclBinding._make, self._state.acls)))
