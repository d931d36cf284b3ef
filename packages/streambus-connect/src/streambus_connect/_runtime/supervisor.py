"""Starts a process for each task, restarts it after a crash or stall, and collects its status."""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from streambus_client.runtime.children import (
    STACK_DUMP_S,
    ProcessGroup,
    SupervisorClock,
    reap_orphans,
)
from streambus_connect._config.file import Section, read_sections
from streambus_connect._runtime.status import Status
from streambus_connect.errors import ConfigError

_log = logging.getLogger("streambus_connect")
STOP_TIMEOUT_S = 20
"""The time for a last write; it fits Kubernetes' default grace period."""
_CHECK_S = 0.05
_BACKOFF_S, _BACKOFF_S_MAX = 0.1, 20.0
"""Short enough that a crashing task does not count as lost."""
_START_S = 60
"""The time for importing a plugin."""
_STABLE_S = 60
"""A process that has lived this long, or has committed records, restarts without backoff."""


class Setup(msgspec.Struct):
    """The options of ``run``. For ``arguments``, see `Task`."""

    brokers: str
    arguments: str
    stall_timeout_s: float

    @property
    def stalled_after_s(self) -> float:
        """The time without activity after which a task counts as stalled."""
        return min(self.stall_timeout_s, 60)


class Assignment(msgspec.Struct):
    """What a task's process needs to know, including its initial status."""

    section: Section
    setup: Setup
    status: Status
    is_reload: bool = False


class Child:
    """One task, across the restarts of its process.

    Attributes:
        pid: The id of its latest process.
        status: The last status that the process reported.
        has_reported: Whether a process has validated its settings, or has exited.
    """

    def __init__(
        self, section: Section, setup: Setup, task: int, *, is_reload: bool = False
    ) -> None:
        self.section, self._setup = section, setup
        owner = f"{socket.gethostname()}:{os.getpid()}"
        self.status = Status(name=section.name, kind=section.kind, owner=owner, task=task)
        self.has_reported = False
        self._clock = SupervisorClock()
        self._backoff_s = _BACKOFF_S
        self._start(is_reload=is_reload)

    def _start(self, *, is_reload: bool = False) -> None:
        self._files = self.section.referenced_files()
        self._started_at = self._clock.read()
        self._active_at = self._started_at + _START_S
        self._restart_at: float | None = None
        self._is_released = False
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-u", "-m", "streambus_connect._runtime.process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        self.pid, self._group = self._process.pid, ProcessGroup(self._process.pid)
        self._send(
            msgspec.json.encode(Assignment(self.section, self._setup, self.status, is_reload))
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _send(self, line: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with suppress(msgspec.DecodeError):  # cut off by a crash
                    self.status = msgspec.json.decode(line, type=Status, strict=False)
                if self.status.state != "stalled":
                    self._active_at = self._clock.latest_s
                self.has_reported = True
        self.has_reported = True

    def needs_reload(self) -> bool:
        """Whether the task has failed, or one of its secrets' files has changed."""
        return self.status.state == "failed" or self._files != self.section.referenced_files()

    def supervise(self) -> None:
        """Let a new process begin its work, and restart an exited or stalled process."""
        now = self._clock.read()
        if self._restart_at is not None:
            if now >= self._restart_at:
                self.status.restarts += 1
                self._start()
        elif (code := self._process.poll()) is not None:
            self.kill()
            cause = f"signal {-code}" if code < 0 else f"code {code}"
            self._schedule_restart(f"the process exited with {cause}" if code else None)
        elif not self._is_released:
            self._is_released = True
            self._send(b"")
        elif now > self._active_at + self._setup.stall_timeout_s:
            self.wait(time.monotonic())
            self._schedule_restart("the task was stalled for longer than --stall-timeout")
        elif now > self._active_at + self._setup.stalled_after_s:
            self.status.state = "stalled"  # a frozen process cannot report this itself

    def _schedule_restart(self, error: str | None) -> None:
        self.stop()
        self._reader.join(1)
        now, status = self._clock.read(), self.status
        has_worked = status.records or now > self._started_at + _STABLE_S
        self._backoff_s = _BACKOFF_S if has_worked else min(2 * self._backoff_s, _BACKOFF_S_MAX)
        self._restart_at = now + self._backoff_s
        status.remedy = None if error else status.remedy
        error = error or status.error or "the process exited"
        status.state, status.error, status.error_ms = "retrying", error, time.time_ns() // 10**6
        self.status = replace(status, records=0, dead_letters=0, snapshot=None, warnings=())
        _log.error("%s: %s; restarting in %.1f s", status.name, error, self._backoff_s)

    def stop(self) -> None:
        """Ask the process to stop."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def wait(self, deadline: float) -> None:
        """Wait for the process to exit; at the deadline, log its stacks and kill it."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(max(deadline - time.monotonic(), 0))
        if self._process.returncode is None:
            self._group.abort()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(STACK_DUMP_S)
        self.kill()
        self._process.wait()

    def kill(self) -> None:
        """End the process group without a last write. Safe from a signal handler."""
        self._group.kill()


def _stop(children: list[Child]) -> None:
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for child in children:
        child.stop()
    for child in children:
        child.wait(deadline)


class Supervisor:
    """Runs the named connectors of one file, or all of them.

    Attributes:
        children: The tasks. Other threads may read their status.
        is_stopping: Set this to end `run`. Safe from a signal handler.
        is_reloading: Set this to apply the file again, and to restart the failed connectors.
    """

    def __init__(self, file: str, names: list[str], setup: Setup) -> None:
        self._file, self._names, self._setup = file, names, setup
        self.children: list[Child] = []
        self.is_stopping = self.is_reloading = False

    def run(self, *, until_all_failed: bool) -> None:
        """Run until stopped.

        Raises:
            ConfigError: A connector is invalid; none has done any work.
        """
        try:
            self._load()
            while not self.is_stopping:
                if self.is_reloading:
                    self.is_reloading = False
                    try:
                        self._load()
                        _log.info("reloaded %s", self._file)
                    except ConfigError as error:
                        _log.error("nothing was reloaded: %s", error)
                for child in self.children:
                    child.supervise()
                reap_orphans({each.pid for each in self.children})
                if until_all_failed and all(x.status.state == "failed" for x in self.children):
                    return
                time.sleep(_CHECK_S)
            _log.info("stopping within %d s; Ctrl-C stops at once", STOP_TIMEOUT_S)
        finally:
            _stop(self.children)

    def _load(self) -> None:
        """Validate the new, changed and failed connectors, and only then replace their tasks."""
        sections = read_sections(self._file, self._names)
        stale = [each.section for each in self.children if each.needs_reload()]
        kept = [x for x in self.children if x.section in sections and x.section not in stale]
        running = [each.section for each in kept]
        is_reload = bool(self.children)
        new = [Child(x, self._setup, 0, is_reload=is_reload) for x in sections if x not in running]
        deadline = time.monotonic() + _START_S
        while not (self.is_stopping or all(each.has_reported for each in new)):
            if time.monotonic() > deadline:
                break
            time.sleep(_CHECK_S)
        errors = [each.status.error for each in new if each.status.error]
        if is_reload and not errors:  # a process reports its type once it has loaded the plugin
            errors = [f"{x.section} did not finish loading" for x in new if not x.status.type]
        if errors:
            _stop(new)
            raise ConfigError("invalid configuration:", "\n".join(dict.fromkeys(errors)))
        new += [Child(x.section, self._setup, n) for x in new for n in range(1, x.status.tasks)]
        _stop([each for each in self.children if each not in kept])
        self.children = kept + new
