"""The supervisor's handle on one broker process: start it, call it, copy its log, stop it."""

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

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.telemetry.logs import Logger

_READ_BYTES = 64 * 1024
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

    async def run(
        self,
        settings: dict[str, Any],
        handlers: Mapping[str, Callable[..., Any]],
        http: socket.socket | None,
    ) -> int:
        """Run the process once; return its exit code, or the negated number of a signal."""
        self.last_error = ""
        try:
            ours, theirs = socket.socketpair()
            with ours, theirs:
                self._channel = Channel(ours, {**handlers, "started": self._on_start})
                async with self._spawning:
                    bound = self.start.bound if self.start else {}
                    self._process = process = await _spawn(settings | bound, theirs, http)
                theirs.close()
                self._logger.info(
                    "supervise", "process started", process=self.index, pid=process.pid
                )
                assert process.stderr is not None
                await asyncio.gather(self._channel.serve(), self._copy_log(process.stderr))
                return await process.wait()
        except OSError as error:  # out of memory, processes or descriptors
            self.last_error = f"cannot start a process: {error}"
            return 1
        finally:
            self.is_listening = self.serves_http = False
            self.silent_since_s = None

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
        except (TimeoutError, ConnectionError):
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
        was_listening = self.is_listening
        try:
            async with asyncio.timeout(timeout_s):
                # Not a signal: the init system may have sent one, and a second ends it at once.
                with contextlib.suppress(ConnectionError):
                    await channel.call("stop")
                return await process.wait() in _CLEAN_CODES or not was_listening
        except TimeoutError:
            event = f"process {self.index} did not stop within {timeout_s:g} s, and is killed"
            self._logger.error("supervise", event, category="internal")
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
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
        except (ValueError, TypeError):  # such as a traceback
            self.last_error = line
            self._logger.error("stderr", line, category="internal", process=self.index)
            return
        if entry.get("level") == "error":
            self.last_error = entry.get("event", line)
        with contextlib.suppress(OSError, ValueError):  # logging must not stop the service
            self._log_stream.write(json.dumps(entry) + "\n")
            self._log_stream.flush()


async def _spawn(
    settings: dict[str, Any], end: socket.socket, http: socket.socket | None
) -> asyncio.subprocess.Process:
    """Run this process's own command again, so that the installed release is started."""
    given = {"build": BUILD, "parent": os.getpid(), "channel": end.fileno(), "settings": settings}
    environment = {key: value for key, value in os.environ.items() if key != "NOTIFY_SOCKET"}
    return await asyncio.create_subprocess_exec(
        sys.executable,
        *sys.orig_argv[1:],
        env=environment | {ASSIGNMENT_VARIABLE: json.dumps(given)},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        pass_fds=[each.fileno() for each in (end, http) if each is not None],
        process_group=0,  # Ctrl-C reaches only the supervisor, which stops the processes in order
    )
