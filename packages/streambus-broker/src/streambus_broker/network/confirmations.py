"""Asks a native client whether it still waits for a change, just before the change starts.

A late request's retry may have gone to another broker, and later changes may have come from another
process. So only the sender knows that a request is late.

The confirmation can be late too. It therefore counts only within a period that the broker names,
and a client that has confirmed does not retry within that period. See docs/formats/frame.md.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_protocol import ApiKey, encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable

_FIRST_PERIOD_MS = 250
_SILENCE_S_MAX = 5.0


class Confirmations:
    """The confirmations that one connection's client owes.

    Args:
        send: Sends a frame to the client.
        is_held: Whether the broker has paused reading, so that the client's silence means nothing.
    """

    __slots__ = ("_is_held", "_send", "_waiting")

    def __init__(self, send: Callable[[bytes], None], is_held: Callable[[], bool]) -> None:
        self._send = send
        self._is_held = is_held
        self._waiting: dict[int, asyncio.Future[bool]] = {}

    async def request(self, correlation_id: int) -> bool:
        """Return whether the client still waits for the response to a request."""
        loop, period_ms = asyncio.get_running_loop(), _FIRST_PERIOD_MS
        while True:
            self.receive(correlation_id, is_confirmed=False)  # the client has reused the id
            sent_s = loop.time()
            response: asyncio.Future[bool] = loop.create_future()
            self._waiting[correlation_id] = response
            self._send(encode_frame(ApiKey.HANDSHAKE, 0, 0, correlation_id, period_ms.to_bytes(4)))
            while not response.done():
                await asyncio.wait([response], timeout=_SILENCE_S_MAX)
                if not (response.done() or self._is_held()):
                    self.receive(correlation_id, is_confirmed=False)
            took_ms = int((loop.time() - sent_s) * 1000)
            if took_ms < period_ms or not response.result():
                return response.result()
            period_ms = 2 * took_ms

    def receive(self, correlation_id: int, *, is_confirmed: bool) -> None:
        """Record the client's response; ignore it if the broker has stopped waiting."""
        if (response := self._waiting.pop(correlation_id, None)) is not None:
            response.set_result(is_confirmed)

    def close(self) -> None:
        """Stop waiting, because the connection has closed."""
        for correlation_id in list(self._waiting):
            self.receive(correlation_id, is_confirmed=False)
