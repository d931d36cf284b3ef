"""Runs the client's ``Admin`` operations for a console user, with that user's permissions."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_client import AsyncDelegatedAdmin
from streambus_client.errors import ClientError, ConnectionLostError, error_for
from streambus_protocol import (
    DescribeTopicsRequest,
    ErrorCode,
    InitProducerIdRequest,
    MetadataRequest,
    api_of,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from streambus_broker.http.console.page_request import PageRequest
    from streambus_client import ReplayResult

_TIMEOUT_MS = 15_000
_SERVED_BY_ANY_BROKER = (MetadataRequest, DescribeTopicsRequest, InitProducerIdRequest)


async def replay_letter(
    page: PageRequest, group: str, topic: str, letter: tuple[int, int], *, validate_only: bool
) -> ReplayResult:
    """Replay the dead letter at a (partition, offset), as ``Admin.replay_dead_letters`` does.

    If the letter was replayed before, the result lists it as neither replayed nor skipped.

    Raises:
        RefusedError: The caller lacks a permission, or the replay failed.
    """
    async with delegated_admin(page) as admin:
        return await admin.replay_dead_letters(
            group, topic, letter=letter, validate_only=validate_only
        )


@asynccontextmanager
async def delegated_admin(page: PageRequest) -> AsyncIterator[AsyncDelegatedAdmin]:
    """Open an admin client for a page's caller; its errors leave the block as `RefusedError`."""
    try:
        async with AsyncDelegatedAdmin(
            partial(_send, page),
            now_ms=page.broker.node.time.arrival_ms,
            client_id="streambus-console",
            request_timeout_ms=_TIMEOUT_MS,
        ) as admin:
            yield admin
    except ClientError as error:
        raise RefusedError(error.code or ErrorCode.INVALID_REQUEST, str(error)) from error


async def _send(page: PageRequest, broker_id: int | None, request: tuple[Any, ...]) -> Any:
    if broker_id is None or isinstance(request, _SERVED_BY_ANY_BROKER):
        broker_id = page.broker.node.config.node_id
    try:
        return await page.send_to_broker(broker_id, request, api_of(type(request)).response)
    except RefusedError as error:
        raise error_for(error.code, detail=error.detail) from error
    except PeerError as error:
        if error.code == ErrorCode.INTERNAL:
            raise ConnectionLostError(f"broker {broker_id}", str(error)) from error
        raise error_for(error.code, detail=str(error)) from error
