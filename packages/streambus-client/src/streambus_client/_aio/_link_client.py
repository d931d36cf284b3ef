"""The client that a broker uses to connect to a link's source cluster."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_client._addresses import parse_addresses
from streambus_client._aio._driver import AsyncClient
from streambus_client._network.operations import OVERDUE_S, Call, request_any
from streambus_client._options import ClientOptions
from streambus_client._waits import WaitTracker

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from streambus_client._security import Security

_REQUEST_MS_MAX = 60_000
_ResponseT = TypeVar("_ResponseT", bound=tuple[Any, ...])


class AsyncLinkClient(AsyncClient):
    """Sends messages of ``streambus_protocol`` to one cluster, with TLS and login.

    Brokers use it for links, on asyncio. Programs manage links through ``Admin``.

    Args:
        brokers: addresses of the cluster.
        cluster_id: brokers of any other cluster are refused; empty accepts any.
        security: for an encrypted cluster; None connects without TLS.
        random: the source of jitter.

    Raises:
        InvalidArgumentError: an argument is invalid. The client connects on its first call.
    """

    def __init__(
        self, brokers: Sequence[str], cluster_id: str, *, security: Security | None, random: Random
    ) -> None:
        super().__init__(
            ClientOptions.make(
                brokers,
                client_id="streambus-link",
                request_timeout_ms=_REQUEST_MS_MAX,
                random=random,
                security=security,
            )
        )
        self._session.cluster.cluster_id = cluster_id or None
        self._session.waits = WaitTracker(
            self._session.clock, lambda _: None
        )  # the broker logs these

    async def ask(
        self,
        request: tuple[Any, ...],
        response: type[_ResponseT],
        timeout_s: float,
        address: str | None = None,
    ) -> _ResponseT:
        """Send a request, and return its response.

        Args:
            request: an idempotent request.
            response: the type of the response.
            timeout_s: how long to wait without progress, in seconds.
            address: the broker to send the request to, without retries; None tries the brokers in
                turn.

        Raises:
            ClientError: no response came in time, or the broker refused the request as a whole.
        """
        self._check_open()
        try:
            if address is None:
                reply, _ = await self._run(
                    request_any(self._session, request, self._deadline(timeout_s), OVERDUE_S)
                )
            else:
                reply = await self._pool.call(Call(parse_addresses(address)[0], request, timeout_s))
        finally:
            # An anyio timeout swallows a ``Task.cancel`` in the same event loop iteration.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise asyncio.CancelledError
        assert isinstance(reply, response)
        return reply
