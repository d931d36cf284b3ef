"""Calls in both directions between the supervisor and one process, over a socket pair.

Both ends run the same build (`Exit.OUTDATED`), so the messages need no versions.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from streambus_broker.errors import ProcessError

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Mapping

_READ_BYTES = 256 * 1024
_ENDED = "the process has ended"


class Exit(IntEnum):
    """Exit codes by which a process tells the supervisor what to do. They never change."""

    RESTART = 80
    """An operator asked for a restart."""
    REMOVED = 81
    """The cluster has removed this broker."""
    OUTDATED = 82
    """The supervisor's build is no longer the installed one."""


class Growth(StrEnum):
    """Whether new processes may join the cluster."""

    UNKNOWN = "unknown"
    """Process 0 is down, or does not have the current metadata yet."""
    READY = "ready"
    BLOCKED = "blocked"


class GrowthCheck(NamedTuple):
    """Process 0's decision on new processes, with the reason if they are blocked."""

    status: Growth
    reason: str = ""


class Channel:
    """One end of the socket pair.

    Args:
        end: The socket, which `serve` closes.
        handlers: The functions and coroutine functions that the other end may call, by name.
    """

    def __init__(self, end: socket.socket, handlers: Mapping[str, Callable[..., Any]]) -> None:
        self._socket = end
        self._handlers = handlers
        self._outgoing: asyncio.Queue[bytes] = asyncio.Queue()
        self._numbers = itertools.count()
        self._calls: dict[int, asyncio.Future[tuple[str, Any]]] = {}
        end.setblocking(False)

    async def call(self, name: str, *arguments: Any) -> Any:
        """Call a handler at the other end, and return its result.

        Raises:
            ConnectionError: The other process has ended.
            ProcessError: The handler failed.
        """
        if self._socket.fileno() < 0:
            raise ConnectionError(_ENDED)
        number = next(self._numbers)
        self._calls[number] = response = asyncio.get_running_loop().create_future()
        self._outgoing.put_nowait(_pack(number, name, arguments))
        try:
            problem, result = await response
        finally:
            del self._calls[number]
        if problem:
            raise ConnectionError(problem) if problem == _ENDED else ProcessError(problem)
        return result

    async def serve(self) -> None:
        """Exchange messages until the other process ends."""
        reader, writer = await asyncio.open_unix_connection(sock=self._socket.dup())
        tasks = {asyncio.create_task(self._send(writer))}
        messages = msgpack.Unpacker(
            max_buffer_size=0, strict_map_key=False, unicode_errors="surrogateescape"
        )
        try:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(_READ_BYTES):
                    messages.feed(data)
                    for number, name, body in messages:
                        if name is None:
                            self._complete(number, *body)
                        else:
                            tasks.add(task := asyncio.create_task(self._answer(number, name, body)))
                            task.add_done_callback(tasks.discard)
        finally:
            for task in tasks:
                task.cancel()
            writer.close()
            self._socket.close()
            for number in self._calls:
                self._complete(number, _ENDED, None)

    def _complete(self, number: int, problem: str, result: Any) -> None:
        if (response := self._calls.get(number)) and not response.done():
            response.set_result((problem, result))

    async def _send(self, writer: asyncio.StreamWriter) -> None:
        while (message := await self._outgoing.get()) and not writer.is_closing():
            writer.write(message)

    async def _answer(self, number: int, name: str, arguments: list[Any]) -> None:
        try:
            result = self._handlers[name](*arguments)
            body = "", await result if inspect.isawaitable(result) else result
        except Exception as error:  # noqa: BLE001 - the caller reports it
            body = f"{name} failed: {error!r}", None
        self._outgoing.put_nowait(_pack(number, None, body))


def _pack(number: int, name: str | None, body: tuple[Any, ...]) -> bytes:
    """Encode a call, or, without a name, its response. Paths need not be valid UTF-8."""
    packed: bytes = msgpack.packb((number, name, body), unicode_errors="surrogateescape")
    return packed
