"""The supervisor's handle on one broker process: start, call, watch and stop it; copy its log."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

from streambus_broker._version import BUILD
from streambus_broker.config.processes import ASSIGNMENT_VARIABLE
from streambus_broker.errors import ProcessError
from streambus_broker.processes.channel import Channel, Exit
from streambus_broker.processes.watchdog import Silence, read_activity
from streambus_client.runtime.children import (
    STACK_DUMP_S,
    ProcessGroup,
    SupervisorClock,
    open_lifeline,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.telemetry.logs import Logger

_READ_BYTES = 64 * 1024
CHECK_S = 0.5
_CLEAN_CODES = (0, *Exit, -signal.SIGTERM)
"""A process that has listened handles SIGTERM until its broker has stopped."""


class Start(NamedTuple):
    """A process's report that it listens.

    Attributes:
        banner: The lines that a single broker prints.
        bound: Its address settings as bound. A restart reuses them, in case a port was 0.
        shared: The settings with which other processes join its cluster.
        has_local_quorum: Whether its cluster works without any other host.
    """

    banner: str
    bound: dict[str, str]
    shared: dict[str, str]
    has_local_quorum: bool


class Child:
    """One of the host's processes, across its restarts.

    Attributes:
        index: Its number, from 0.
        start: Its latest report; None if it has never listened.
        is_listening: Whether the current process has reported its start.
        is_removed: Whether it has ended because the cluster removed it.
        serves_http: Whether the current process was told to serve the HTTP port.
        crashes: How often it has ended unexpectedly.
        last_error: The last error that the current process has logged.
        silent_since_s: When the first of its unanswered calls began, by the event loop's clock.
    """

    def __init__(
        self, index: int, log_stream: TextIO, logger: Logger, on_listening: Callable[[], None]
    ) -> None:
        self.index = index
        self.start: Start | None = None
        self.is_listening = self.is_removed = self.serves_http = False
        self.crashes = 0
        self.last_error = ""
        self.silent_since_s: float | None = None
        self._log_stream = log_stream
        self._logger = logger
        self._on_listening = on_listening
        self._spawning = asyncio.Lock()
        self._process: asyncio.subprocess.Process | None = None
        self._channel: Channel | None = None
        self._group: ProcessGroup
        self._is_stopping = False

    @property
    def pid(self) -> int | None:
        """The id of its latest process; 0 before the first, and None while one is being created."""
        return None if self._spawning.locked() else self._process.pid if self._process else 0

    async def run(
        self,
        settings: dict[str, Any],
        handlers: Mapping[str, Callable[..., Any]],
        http: socket.socket | None,
        hang_timeout_s: float,
    ) -> int:
        """Run the process once; return its exit code, or the negated number of a signal."""
        self.last_error, self._is_stopping = "", False
        try:
            ours, theirs = socket.socketpair()
            with ours, theirs, open_lifeline() as lifeline:
                self._channel = Channel(ours, {**handlers, "started": self._on_start})
                async with self._spawning:
                    bound = self.start.bound if self.start else {}
                    self._process = process = await _spawn(settings | bound, theirs, lifeline, http)
                    self._group = ProcessGroup(process.pid)
                theirs.close()
                self._logger.info(
                    "supervise", "process started", process=self.index, pid=process.pid
                )
                assert process.stderr is not None
                watching = asyncio.create_task(self._watch(process, self._channel, hang_timeout_s))
                try:
                    await asyncio.gather(self._channel.serve(), self._copy_log(process.stderr))
                    return await process.wait()
                finally:
                    watching.cancel()
                    self._group.kill()
        except OSError as error:  # out of memory, processes or descriptors
            self.last_error = f"cannot start a process: {error}"
            return 1
        finally:
            self.is_listening = self.serves_http = False
            self.silent_since_s = None

    async def _watch(
        self, process: asyncio.subprocess.Process, channel: Channel, timeout_s: float
    ) -> None:
        """Abort the process if it hangs. At its end, kill the subprocesses that hold its pipes."""

        async def ping() -> None:
            with contextlib.suppress(ConnectionError):
                await channel.call("ping")
                return
            await process.wait()  # it has closed the channel, and must now exit

        clock, answer = SupervisorClock(), None
        while process.returncode is None:
            if answer is None or answer.done():
                answer, silence = asyncio.create_task(ping()), Silence(timeout_s, clock.read())
            elif not self._is_stopping and silence.is_hung(
                clock.read(), read_activity(process.pid), is_listening=self.is_listening
            ):
                await self._abort(process, "hangs")
            await asyncio.sleep(CHECK_S)
        self._group.kill()

    async def _abort(self, process: asyncio.subprocess.Process, problem: str) -> None:
        event, group = f"process {self.index} {problem}, and is killed", self._group
        self._logger.error("supervise", event, category="internal", process=self.index)
        group.abort()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), STACK_DUMP_S)
        group.kill()
        await process.wait()

    def _on_start(self, *report: Any) -> None:
        self.start, self.is_listening = Start(*report), True
        self._on_listening()

    async def call(self, timeout_s: float, name: str, *arguments: Any) -> Any:
        """Call the process's `Agent`; return None if it is down, or does not answer in time."""
        if self._channel is None or not self.is_listening:
            return None
        self.silent_since_s = self.silent_since_s or asyncio.get_running_loop().time()
        try:
            result = await asyncio.wait_for(self._channel.call(name, *arguments), timeout_s)
        except TimeoutError, ConnectionError:
            return None
        except ProcessError as error:
            self._logger.error("supervise", str(error), category="internal", process=self.index)
            result = None
        self.silent_since_s = None
        return result

    async def stop(self, timeout_s: float) -> bool:
        """Stop the process, and kill it after the timeout; return whether it ended cleanly."""
        async with self._spawning:
            process, channel = self._process, self._channel
        if process is None or channel is None or process.returncode is not None:
            return True
        was_listening, self._is_stopping = self.is_listening, True
        try:
            async with asyncio.timeout(timeout_s):
                # Not a signal: the init system may have sent one, and a second ends it at once.
                with contextlib.suppress(ConnectionError):
                    await channel.call("stop")
                return await process.wait() in _CLEAN_CODES or not was_listening
        except TimeoutError:
            await self._abort(process, f"did not stop within {timeout_s:g} s")
            return False

    async def _copy_log(self, source: asyncio.StreamReader) -> None:
        """Copy whole lines, so that the lines of different processes never mix."""
        rest = b""
        while data := await source.read(_READ_BYTES):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                self._log(line.decode(errors="replace"))
        if rest:
            self._log(rest.decode(errors="replace"))

    def _log(self, line: str) -> None:
        try:
            entry = json.loads(line) | {"process": self.index}
        except ValueError, TypeError:  # such as a traceback
            self.last_error = line
            self._logger.error("stderr", line, category="internal", process=self.index)
            return
        if entry.get("level") == "error":
            self.last_error = entry.get("event", line)
        with contextlib.suppress(OSError, ValueError):  # logging must not stop the service
            self._log_stream.write(json.dumps(entry) + "\n")
            self._log_stream.flush()


async def _spawn(
    settings: dict[str, Any], end: socket.socket, lifeline: int, http: socket.socket | None
) -> asyncio.subprocess.Process:
    """Run this process's own command again, so that the installed release is started."""
    given = {"build": BUILD, "lifeline": lifeline, "channel": end.fileno(), "settings": settings}
    environment = {key: value for key, value in os.environ.items() if key != "NOTIFY_SOCKET"}
    return await asyncio.create_subprocess_exec(
        sys.executable,
        *sys.orig_argv[1:],
        env=environment | {ASSIGNMENT_VARIABLE: json.dumps(given)},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        pass_fds=[lifeline, *(each.fileno() for each in (end, http) if each is not None)],
        process_group=0,  # Ctrl-C reaches only the supervisor, which stops the processes in order
    )
