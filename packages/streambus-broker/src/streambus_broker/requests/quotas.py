"""The request that shows and changes quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import AlterQuota
from streambus_broker.controller.quotas import parse_quota
from streambus_broker.errors import RefusedError
from streambus_protocol import AlterQuotaRequest, AlterQuotaResponse

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.network.calls import Call
    from streambus_broker.quorum.metadata import MetadataQuorum


class QuotasApi:
    """Handles ALTER_QUOTA.

    Args:
        state: The metadata.
        quorum: The metadata quorum.
    """

    def __init__(self, state: ClusterState, quorum: MetadataQuorum) -> None:
        self._state = state
        self._quorum = quorum

    async def alter(self, call: Call, request: AlterQuotaRequest) -> AlterQuotaResponse:
        """Handle ALTER_QUOTA: list or change client quotas."""
        del call
        try:
            if request.limits:
                await self._quorum.propose(AlterQuota(request.holder, parse_quota(request.limits)))
        except RefusedError as error:
            return AlterQuotaResponse(error.code, error.detail, {})
        quotas = {holder: dict(limits) for holder, limits in self._state.quotas.items()}
        return AlterQuotaResponse(0, None, quotas)
