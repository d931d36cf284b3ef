"""An administrator whose requests are delivered by its owner instead of by sockets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import anyio

from streambus_client._aio._admin import AsyncAdmin
from streambus_client._aio._driver import AsyncRunner
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._replay import scan  # noqa: F401 - a later import would block the event loop
from streambus_client.errors import RequestTimedOutError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_client._aio._tasks import BackgroundTasks
    from streambus_client._network.operations import Call, Session

    _Send = Callable[[int | None, tuple[Any, ...]], Awaitable[Any]]

_BOOTSTRAP = "delegated.invalid:1"
"""A placeholder for the first request's address; it is never resolved."""


class _DelegatingPool(AsyncConnectionPool):
    """Passes each request to a function, and opens no connection."""

    def __init__(self, session: Session, tasks: BackgroundTasks, send: _Send) -> None:
        super().__init__(session, tasks)
        self._cluster = session.cluster
        self._send = send

    async def call(self, call: Call, gives_up: Callable[[], Awaitable[bool]] | None = None) -> Any:
        del gives_up
        brokers = self._cluster.brokers
        node_id = next((each for each in brokers if brokers[each] == call.address), None)
        with anyio.move_on_after(call.timeout_s):
            return await self._send(node_id, call.request)
        raise RequestTimedOutError(f"{call.address} did not respond in time")


class AsyncDelegatedAdmin(AsyncAdmin):
    """An ``AsyncAdmin`` inside a broker, whose console acts for its users. Programs use ``Admin``.

    Args:
        send: called with a broker's id (None for any broker) and a message of
            ``streambus_protocol``; returns the response, or raises a ``ClientError``.
        now_ms: returns the timestamp for replayed records; None uses the wall clock.
        **options: as for ``AsyncAdmin``.
    """

    def __init__(
        self, send: _Send, *, now_ms: Callable[[], int] | None = None, **options: Any
    ) -> None:
        super().__init__(_BOOTSTRAP, **options)
        self._now_ms = now_ms or self._now_ms
        self._pool = _DelegatingPool(self._session, self._tasks, send)
        self._runner = AsyncRunner(type(self).__name__, self._session, self._pool, self._tasks)
        self._check_open, self._run = self._runner.check_open, self._runner.run
