"""Keeps a number of children running, and passes each job to an idle one."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from time import monotonic
from typing import TYPE_CHECKING

from streambus_client._group.retries import ATTEMPT, Postpone
from streambus_client._worker.limits import Ending, Reason
from streambus_client._worker.metrics import Counts
from streambus_client._worker.process import EXIT_S, Exit, reap_orphans, spawn
from streambus_client.errors import ClientClosedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._types import Record
    from streambus_client._worker.limits import Limits
    from streambus_client._worker.messages import Failure, Setup
    from streambus_client._worker.process import ChildProcess

_log = logging.getLogger("streambus_client")
_CHECK_S = 0.1
_START_ATTEMPTS = 3
"""A replacement may fail by chance, for example if the system kills it during its imports."""


class StartError(ClientClosedError):
    """A child cannot load the application, so the pool closes. That costs a job no attempt."""


@dataclass(slots=True, eq=False)
class Child:
    """A child that has loaded the application.

    Attributes:
        process: Its process.
        idle_bytes: Its resident memory before the current job, if a limit needs that.
        job_count: The jobs that it has finished.
        busy_since: When its job began; None while it is idle.
        ending: Why the parent ends it. It then gets no further job.
    """

    process: ChildProcess
    idle_bytes: int
    job_count: int = 0
    busy_since: float | None = None
    ending: Ending | None = None


class Pool:
    """The children of a worker.

    Args:
        setup: The application.
        size: The number of children.
        limits: The limits of jobs and children.
        on_failure: Called when a child cannot be started, which must end the worker.

    Attributes:
        children: The children that have loaded the application.
        counts: The metrics.
        topics: The names of the topics, once a child has started.
        failure: Why a child could not be started.
    """

    def __init__(
        self, setup: Setup, size: int, limits: Limits, on_failure: Callable[[], None]
    ) -> None:
        self.children: set[Child] = set()
        self.counts = Counts()
        self.topics: list[str] = []
        self.failure: StartError | None = None
        self._setup = setup
        self._size = size
        self._limits = limits
        self._on_failure = on_failure
        self._idle: list[Child] = []
        self._pids = [0] * size  # of each supervisor's latest child
        self._changed = asyncio.Event()
        self._supervisors: list[asyncio.Task[None]] = []
        self._has_started = self._is_closing = False

    async def start(self) -> None:
        """Wait until every child has loaded the application.

        Raises:
            StartError: A child could not.
        """
        self._supervisors = [
            asyncio.create_task(self._supervise(slot)) for slot in range(self._size)
        ]
        await self._wait_for_idle(self._size)
        self._has_started = True

    async def close(self) -> None:
        """End all children. Those that have started get time for their ``atexit`` functions."""
        self._is_closing = True
        for child in self.children:
            child.process.close()
        if self.children:
            await asyncio.wait([each.process.ended for each in self.children], timeout=EXIT_S)
        for task in self._supervisors:
            task.cancel()
        await asyncio.gather(*self._supervisors, return_exceptions=True)

    # --- Jobs -------------------------------------------------------------------------------------

    async def handle(self, job: Record | list[Record]) -> None:
        """Run the handler in a child. Cancellation kills that child.

        Raises:
            Exception: A copy of the handler's error.
            ChildProcessError: The child died, or was killed at a limit.
            StartError: No child is available, and none can be started.
        """
        for _ in range(self._size + 1):  # every child may have died while it was idle
            if not self._idle:
                await self._wait_for_idle(1)
            child, began_at = self._idle.pop(), monotonic()
            response = await self._call(child, job, began_at)
            if not isinstance(response, Exit) or response.has_read:
                break
        self.counts.on_call(_outcome_of(response), monotonic() - began_at)
        if isinstance(response, Exit):
            text = child.ending.text if child.ending else response
            raise ChildProcessError(f"the handler's process {text}")
        if response is not None:
            raise response.to_error()

    async def _call(self, child: Child, job: object, now: float) -> Failure | Exit | None:
        child.busy_since = now
        try:
            response: Failure | Exit | None = await child.process.request((ATTEMPT.get(), job))
        except BaseException:
            child.ending = Ending(Reason.CANCELLED, "was killed, because its job was cancelled")
            child.process.kill()
            self.counts.on_call("killed", monotonic() - now)
            raise
        finally:
            child.busy_since = None
        if child.ending is None and not child.process.ended.done():
            child.job_count += 1
            child.idle_bytes = self._measure(child.process)
            child.ending = self._limits.after_job(child.job_count, child.idle_bytes)
            if child.ending is None:
                self._set_idle(child)
            else:
                child.process.close()
        return response

    def _measure(self, process: ChildProcess) -> int:
        return process.resident_bytes() if self._limits.needs_memory else 0

    def _set_idle(self, child: Child) -> None:
        self._idle.append(child)
        self._changed.set()

    async def _wait_for_idle(self, count: int) -> None:
        while len(self._idle) < count:
            if self.failure is not None:
                raise self.failure
            self._changed.clear()
            await self._changed.wait()

    # --- Children ---------------------------------------------------------------------------------

    async def _supervise(self, slot: int) -> None:
        """Run one child after another."""
        failures = 0
        while not self._is_closing:
            try:
                async with spawn() as process:
                    self._pids[slot] = process.pid
                    await self._load(process)
                    failures = 0
                    await self._watch(Child(process, self._measure(process)))
            except (StartError, OSError) as error:
                failures += 1
                problem = f"cannot start {self._setup.handler}: {error}"
                if failures == _START_ATTEMPTS or not self._has_started:
                    self.failure = self.failure or StartError(problem)
                    self._changed.set()
                    self._on_failure()
                    return
                _log.warning("%s", problem)
                await asyncio.sleep(failures / 2)

    async def _load(self, process: ChildProcess) -> None:
        try:
            async with asyncio.timeout(self._limits.start_s):
                response = await process.request(self._setup)
        except TimeoutError:
            process.abort()
            await asyncio.wait([process.ended], timeout=EXIT_S)
            raise StartError(
                f"its import exceeded --start-timeout {self._limits.start_s:g}"
            ) from None
        if isinstance(response, Exit):
            raise StartError(f"its process {response}")
        if isinstance(response, str):
            raise StartError(response)
        self.topics = response

    async def _watch(self, child: Child) -> None:
        """Offer a child for jobs and enforce their limits, until it has ended."""
        process = child.process
        self.children.add(child)
        self._set_idle(child)
        while not process.ended.done():
            if child.busy_since is not None and child.ending is None:
                added_bytes = self._measure(process) - child.idle_bytes
                child.ending = self._limits.during_job(monotonic() - child.busy_since, added_bytes)
                if child.ending is not None:
                    process.abort()
            reap_orphans(self._pids)
            await asyncio.wait([process.ended], timeout=_CHECK_S)
        self.children.remove(child)
        if child in self._idle:
            self._idle.remove(child)
        if not self._is_closing:
            reason, text = child.ending or (Reason.CRASH, str(process.ended.result()))
            self.counts.replacements[reason] += 1
            level = logging.WARNING if reason is Reason.CRASH else logging.INFO
            _log.log(level, "process %d %s", process.pid, text)


def _outcome_of(response: Failure | Exit | None) -> str:
    if response is None:
        return "returned"
    if isinstance(response, Exit):
        return "killed"
    return "postponed" if response.base is Postpone else "raised"
