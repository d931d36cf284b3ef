"""The worker process as the broker sees it: started with the first schema, ended by a bad one.

A schema may take `ANSWER_S`; then the process is ended. So it is when it had nothing to do for a
while. Requests that arrive meanwhile wait for the next worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import SchemaError
from streambus_broker.schemas.worker import DONE, INVALID, MISSING, receive, send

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
            if self._process is None or self._process.poll() is not None:
                self.close()
                self._process = await asyncio.get_running_loop().run_in_executor(None, _start)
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

    async def _exchange(self, request: Sequence[Any], limit_s: float) -> Any:
        """Send a request and receive the answer, in a thread; None where the process ended."""
        loop, process = asyncio.get_running_loop(), self._process
        assert process is not None
        late = loop.call_later(limit_s, process.kill)
        try:
            exchange = loop.run_in_executor(None, _exchange, process, request)
            answer = await asyncio.shield(exchange)
        except asyncio.CancelledError:
            self.close()  # its answer would be matched to the next request
            raise
        finally:
            late.cancel()
        if answer is None:
            self.close()
        return answer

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
            for stream in (process.stdin, process.stdout):
                assert stream is not None
                with contextlib.suppress(OSError):
                    stream.close()


def _start() -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 - this program's own interpreter and modules
        [sys.executable, "-c", _START, str(LOAD_S), *sys.path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )


def _exchange(process: subprocess.Popen[bytes], request: Sequence[Any]) -> Any:
    """Send and receive; None where the process has ended."""
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        send(process.stdin, request)  # type: ignore[arg-type]  # IO[bytes] is as good
        return receive(process.stdout)  # type: ignore[arg-type]  # as above
    except (OSError, ValueError):
        return None
