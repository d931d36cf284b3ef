"""The worker process as the broker sees it: started with the first schema, ended by a bad one.

A schema may take `ANSWER_S`; then the process is ended. So it is when it had nothing to do for a
while. Requests that arrive meanwhile wait for the next worker.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import SchemaError
from streambus_broker.schemas.worker import DONE, HEAD_BYTES, INVALID, MISSING, pack, unpack

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

ANSWER_S = 10.0
LOAD_S = 60.0
"""Libraries are loaded once for each process, which takes long on a busy machine."""
IDLE_S = 300.0
_START = """\
import sys
sys.path[:] = sys.argv[2:]
from streambus_broker.schemas.worker import main
main(float(sys.argv[1]))
"""
_WAITING_MAX = 100
"""Requests that may wait for the process; more are refused as too many."""
_INSTALL = "pip install 'streambus-broker[schemas]'"


class Judge:
    """Runs schema tasks in a worker process. To be used on an event loop."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._turn = asyncio.Lock()
        self._idle: asyncio.TimerHandle | None = None
        self._waiting = 0
        self._loaded: set[str] = set()

    async def ask(self, kinds: Iterable[str], task: str, *arguments: Any) -> Any:
        """Run a task in the worker process (`worker`).

        Args:
            kinds: The formats of the schemas that the task concerns.
            task: Its name.
            arguments: The task's arguments.

        Raises:
            SchemaError: The schema is none, or too much for the worker; libraries are missing; or
                too many requests wait.
        """
        if self._waiting >= _WAITING_MAX:
            raise SchemaError(42901, "too many schemas are being read: try again in a moment")
        self._waiting += 1
        try:
            async with self._turn:
                code, answer = await self._converse(kinds, [task, *arguments])
        finally:
            self._waiting -= 1
        if code == DONE:
            return answer
        if code == INVALID:
            raise SchemaError(42201, f"Invalid schema: {answer}")
        detail = f"the broker lacks what reads this kind of schema ({answer}): `{_INSTALL}` there"
        raise SchemaError(50101, detail)

    async def _converse(self, kinds: Iterable[str], request: Sequence[Any]) -> Any:
        """Send a request and wait for the answer; load what the kinds of schemas need before."""
        if self._idle is not None:
            self._idle.cancel()
        is_new = False
        while not is_new:  # a reused worker may have exited before this request
            if not self._is_running():
                self.close()
                await self._start()
                is_new = True
            for kind in sorted(set(kinds) - self._loaded):
                loaded = await self._exchange(["load", kind], LOAD_S)
                if loaded is None or loaded[0] != DONE:
                    return loaded or [MISSING, f"loading it for {kind} failed"]
                self._loaded.add(kind)
            answer = await self._exchange(request, ANSWER_S)
            if answer is not None:
                self._idle = asyncio.get_running_loop().call_later(IDLE_S, self.close)
                return answer
        return [INVALID, f"it ended what reads schemas, or took more than {ANSWER_S:g} s"]

    def _is_running(self) -> bool:
        if self._process is None or self._streams is None:
            return False
        return self._process.poll() is None and not self._streams[1].is_closing()

    async def _start(self) -> None:
        """Start a worker, with a socket as its standard input and output."""
        own, its = socket.socketpair()
        with its:
            its.setblocking(True)  # the program may have set a default timeout for sockets
            self._streams = await asyncio.open_connection(sock=own)
            self._process = await asyncio.get_running_loop().run_in_executor(None, _spawn, its)

    async def _exchange(self, request: Sequence[Any], limit_s: float) -> Any:
        """Send a request and receive the answer; None where the process ended."""
        if self._process is None or self._streams is None:
            return None
        reader, writer = self._streams
        late = asyncio.get_running_loop().call_later(limit_s, self._process.kill)
        try:
            writer.write(pack(request))
            size = int.from_bytes(await reader.readexactly(HEAD_BYTES), "big")
            return unpack(await reader.readexactly(size))
        except (OSError, EOFError, ValueError):
            self.close()
            return None
        except asyncio.CancelledError:
            self.close()  # its answer would be matched to the next request
            raise
        finally:
            late.cancel()

    def close(self) -> None:
        """End the process, if there is one."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None
        process, self._process = self._process, None
        self._loaded = set()
        if process is not None:
            process.kill()
            process.wait()
        streams, self._streams = self._streams, None
        if streams is not None:
            streams[1].transport.abort()


def _spawn(channel: socket.socket) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 - this program's own interpreter and modules
        [sys.executable, "-c", _START, str(LOAD_S), *sys.path],
        stdin=channel.fileno(),
        stdout=channel.fileno(),
        stderr=subprocess.DEVNULL,
    )
