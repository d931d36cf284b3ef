"""The requests that show and change quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import AlterClientQuotas, AlterQuota
from streambus_broker.controller.quotas import parse_quota
from streambus_broker.errors import RefusedError
from streambus_protocol import (
    AlterClientQuotasRequest,
    AlterClientQuotasResponse,
    AlterQuotaRequest,
    AlterQuotaResponse,
    ClientQuota,
    ErrorCode,
)

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.network.calls import Call
    from streambus_broker.quorum.metadata import MetadataQuorum


class QuotasApi:
    """Handles ALTER_QUOTA and ALTER_CLIENT_QUOTAS.

    Args:
        state: The metadata.
        quorum: The metadata quorum.
    """

    def __init__(self, state: ClusterState, quorum: MetadataQuorum) -> None:
        self._state = state
        self._quorum = quorum

    async def alter(self, call: Call, request: AlterQuotaRequest) -> AlterQuotaResponse:
        """Handle ALTER_QUOTA: list or change native quotas."""
        del call
        try:
            if request.limits:
                await self._quorum.propose(AlterQuota(request.holder, parse_quota(request.limits)))
        except RefusedError as error:
            return AlterQuotaResponse(error.code, error.detail, {})
        quotas = {holder: dict(limits) for holder, limits in self._state.quotas.items()}
        return AlterQuotaResponse(0, None, quotas)

    async def alter_client_quotas(
        self, call: Call, request: AlterClientQuotasRequest
    ) -> AlterClientQuotasResponse:
        """Handle ALTER_CLIENT_QUOTAS: list or change Kafka's client quotas."""
        del call
        try:
            alterations = tuple(
                (tuple(entity.items()), tuple((key, _number(limits[key])) for key in limits))
                for entity, limits in request.changes
            )
            if alterations:
                await self._quorum.propose(AlterClientQuotas(alterations))
        except RefusedError as error:
            return AlterClientQuotasResponse(error.code, error.detail, ())
        quotas = tuple(
            ClientQuota(
                entity.components, {key: repr(limits[key]).removesuffix(".0") for key in limits}
            )
            for entity, limits in self._state.client_quotas.items()
        )
        return AlterClientQuotasResponse(0, None, quotas)


def _number(text: str | None) -> float | None:
    try:
        return None if text is None else float(text)
    except ValueError:
        raise RefusedError(ErrorCode.INVALID_REQUEST, f"{text!r:.100} is not a number") from None
