"""The client's side of a session: sequence numbers, flow control and retries."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

import anyio

from streambus_raft._arguments import BytesLike, validate_command
from streambus_raft._event_loop import running_event_loop
from streambus_raft._model.envelope import SessionRequest
from streambus_raft._server.sessions import RESULTS_MAX
from streambus_raft.errors import ProposalUnknownError, RaftError

if TYPE_CHECKING:
    from streambus_raft._core.config import Config
    from streambus_raft._event_loop import Waiter

_BACKOFF_SECONDS_MIN: Final = 0.02
_BACKOFF_SECONDS_MAX: Final = 1.0


class Proposer(Protocol):
    """The part of ``RaftServer`` that a session uses."""

    config: Config

    async def propose(self, command: BytesLike, *, request: SessionRequest | None = None) -> Any:
        """See ``RaftServer.propose``."""


class ClientSession:
    """A client session, whose commands are applied exactly once even if they are retried.

    Create it with :meth:`RaftServer.open_session`. Any number of tasks may share it. The nodes
    keep 1,024 results for a session, so a request waits while it is that far ahead of the oldest
    unfinished one. It also waits while the session fills half of ``uncommitted_bytes_max``.

    Attributes:
        number: The session's number, identical on every node. A remote client that contacts several
            nodes through the application's own protocol sends this number with each request.
    """

    def __init__(self, server: Proposer, number: int) -> None:
        self.number = number
        self._server = server
        self._sequence = 0
        self._pending: dict[int, int] = {}
        """Maps each unfinished request to its bytes in flight; 0 while it waits."""
        self._oldest = 1
        """The lowest sequence number that is not finished."""
        self._inflight_bytes = 0
        self._inflight_bytes_max = server.config.uncommitted_bytes_max // 2
        self._waiting: deque[tuple[int, int, Waiter[None]]] = deque()
        """(sequence, bytes, waiter) of the requests that wait, oldest first."""

    async def propose(self, command: BytesLike) -> Any:
        """Propose a command, retrying until there is a result. The command is applied once.

        This keeps trying while there is no leader. Set a timeout with a cancel scope, such as
        ``anyio.fail_after``.

        Raises:
            InvalidTypeError: the command is not bytes-like.
            SessionExpiredError: the session was idle for too long. Whether the command was
                applied is unknown.
            ResultEncodingError: the command was applied, but msgpack cannot store its result.
            StoppedError: the server has stopped. Whether the command was applied is unknown.
            RaftError: any other error that a retry cannot fix.
        """
        command = validate_command(command)
        self._sequence += 1
        sequence = self._sequence
        self._pending[sequence] = 0
        try:
            if self._waiting or not self._try_admit(sequence, len(command)):
                waiter = running_event_loop().create_waiter()
                self._waiting.append((sequence, len(command), waiter))
                await waiter
            request = SessionRequest(self.number, sequence, self._oldest)
            return await propose_with_retries(self._server, command, request)
        finally:
            self._finish(sequence)

    def _try_admit(self, sequence: int, size_bytes: int) -> bool:
        """Count a request as in flight, if it is within both limits."""
        total = self._inflight_bytes + size_bytes
        is_full = self._inflight_bytes and total > self._inflight_bytes_max
        if is_full or sequence >= self._oldest + RESULTS_MAX:
            return False
        self._pending[sequence], self._inflight_bytes = size_bytes, total
        return True

    def _finish(self, finished: int) -> None:
        """Remove a completed or cancelled request, and admit the waiting ones that now fit."""
        self._inflight_bytes -= self._pending.pop(finished)
        while self._oldest <= self._sequence and self._oldest not in self._pending:
            self._oldest += 1
        while self._waiting:
            sequence, size_bytes, waiter = self._waiting[0]
            if not waiter.done():
                if not self._try_admit(sequence, size_bytes):
                    return
                waiter.set_result(None)
            self._waiting.popleft()


async def propose_with_retries(server: Proposer, command: bytes, request: SessionRequest) -> Any:
    """Propose a session's request until it has a result."""
    backoff = _BACKOFF_SECONDS_MIN
    while True:
        try:
            return await server.propose(command, request=request)
        except ProposalUnknownError:
            pass  # if it was applied, the next attempt gets its result
        except RaftError as exc:
            if not exc.retriable:
                raise
        await anyio.sleep(backoff)
        backoff = min(2 * backoff, _BACKOFF_SECONDS_MAX)
