"""A client's session: each command is applied exactly once, however often it is retried."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import anyio

from streambus_raft._arguments import BytesLike, take_command
from streambus_raft._model.envelope import SessionRequest
from streambus_raft.errors import ProposalUnknownError, RaftError

if TYPE_CHECKING:
    from streambus_raft._server.server import RaftServer

_PAUSE_SECONDS_MIN: Final = 0.02
_PAUSE_SECONDS_MAX: Final = 1.0


class ClientSession:
    """Opened by :meth:`RaftServer.open_session`. Any number of tasks may share it.

    Attributes:
        number: The session's number, equal at every node. A client that talks to several nodes
            over a network of its own sends it with each request.
    """

    def __init__(self, server: RaftServer, number: int) -> None:
        self.number = number
        self._server = server
        self._sequence = 0
        self._pending: set[int] = set()

    async def propose(self, command: BytesLike) -> Any:
        """Propose a command until it has an answer; it is applied once.

        This keeps trying while there is no leader. Limit it by a cancel scope, such as
        ``anyio.fail_after``.

        Raises:
            InvalidTypeError: the command is not bytes-like.
            SessionExpiredError: the session was idle for too long. Whether the command was
                applied is unknown.
            StoppedError: the server has stopped. Whether the command was applied is unknown.
            RaftError: any other error that a retry cannot mend.
        """
        command = take_command(command)
        self._sequence += 1
        sequence = self._sequence
        self._pending.add(sequence)
        try:
            request = SessionRequest(self.number, sequence, min(self._pending))
            return await propose_until_answered(self._server, command, request)
        finally:
            self._pending.discard(sequence)


async def propose_until_answered(
    server: RaftServer, command: bytes, request: SessionRequest
) -> Any:
    """Propose a session's request until it has an answer."""
    pause = _PAUSE_SECONDS_MIN
    while True:
        try:
            return await server.propose(command, request=request)
        except ProposalUnknownError:
            pass  # if it was applied, the next attempt gets its answer
        except RaftError as exc:
            if not exc.retriable:
                raise
        await anyio.sleep(pause)
        pause = min(2 * pause, _PAUSE_SECONDS_MAX)
