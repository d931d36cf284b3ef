"""Keeps a number of children running, and passes each job to an idle one."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from dataclasses import dataclass, field
from time import monotonic
from typing import TYPE_CHECKING

from streambus_client._group.causes import Cause, cause_of
from streambus_client._group.retries import ATTEMPT, GiveUp, Postpone, RetryAfter, postponement_s
from streambus_client._queue.tasks import CURRENT_TASK
from streambus_client._wait_queue import Ticket, WaitQueue
from streambus_client._worker.limits import Ending, Reason
from streambus_client._worker.messages import Report, StartError
from streambus_client._worker.metrics import Counts
from streambus_client._worker.process import EXIT_S, Exit, spawn
from streambus_client.errors import DecodeError
from streambus_client.runtime.children import SupervisorClock, reap_orphans

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_client._queue.tasks import QueueTask
    from streambus_client._worker.limits import Limits
    from streambus_client._worker.messages import Call, Failure, Job, Setup
    from streambus_client._worker.process import ChildProcess

_log = logging.getLogger("streambus_client")
_CHECK_S = 0.1
_START_ATTEMPTS = 3
"""A replacement may fail by chance, for example if the system kills it during its imports."""
_START_WAIT_S_MAX = 5.0
_LIFE_PER_START = 10
"""A failing child's replacement is kept this many times as long as its start took."""


@dataclass(slots=True, eq=False)
class Child:
    """A child that has loaded the application.

    Attributes:
        process: Its process.
        idle_bytes: Its resident memory before the current job, if a limit needs that.
        started_at: When it had loaded the application.
        kept_until: Before this time, failed jobs do not end it.
        failure_counts: For each topic, the jobs that have failed since its last success. Another
            topic's jobs may succeed because they do not need the broken connection.
        job_count: The jobs that it has finished.
        busy_since: When its job began, by the pool's clock; None while it is idle.
        ending: Why the parent ends it. It then gets no further job.
    """

    process: ChildProcess
    idle_bytes: int
    started_at: float
    kept_until: float
    failure_counts: Counter[str] = field(default_factory=Counter)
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
        is_final: Whether the consumer will give up the calling task's job after an error.

    Attributes:
        children: The children that have loaded the application.
        clock: Measures the jobs and starts.
        counts: The metrics.
        groups: The queue or consumer group of each topic, for the children's spans.
        result_stores: For each queue, stores a task's result and accepts its job.
        topics: The names of the topics, once a child has started.
        failure: Why a child could not be started.
    """

    def __init__(
        self,
        setup: Setup,
        size: int,
        limits: Limits,
        on_failure: Callable[[], None],
        is_final: Callable[[Job, Exception], bool] = lambda *_: False,
    ) -> None:
        self.children: set[Child] = set()
        self.clock = SupervisorClock()
        self.counts = Counts()
        self.groups: dict[str, str] = {}
        self.result_stores: dict[str | None, Callable[[QueueTask, bytes], Awaitable[None]]] = {}
        self.topics: list[str] = []
        self.failure: StartError | None = None
        self._setup = setup
        self._size = size
        self._limits = limits
        self._on_failure = on_failure
        self._is_final = is_final
        self._start_problem = ""
        self._idle: list[Child] = []
        self._pids = [0] * size  # of each supervisor's latest child
        self._changed = asyncio.Event()
        self._waiting = WaitQueue()
        self._supervisors: list[asyncio.Task[None]] = []
        self._has_started = self._is_closing = False

    @property
    def outage(self) -> str:
        """Why the pool has no child while it keeps trying to start one; otherwise empty."""
        return "" if self.children else self._start_problem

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
        """End all children. Those that have started get time for their lifespans and ``atexit``."""
        self._is_closing = True
        for child in self.children:
            child.process.close()
        if self.children:
            await asyncio.wait([each.process.ended for each in self.children], timeout=EXIT_S)
        for task in self._supervisors:
            task.cancel()
        await asyncio.gather(*self._supervisors, return_exceptions=True)

    # --- Jobs -------------------------------------------------------------------------------------

    async def handle(self, job: Job) -> None:
        """Run the handler in a child, and store its result. Cancellation kills that child.

        Raises:
            Exception: A copy of the handler's error, or why its result is not stored.
            ChildProcessError: The child died, or was killed at a limit.
            StartError: No child is available, and none can be started.
            Postpone: No child is available for now.
        """
        attempt = ATTEMPT.get()
        group = self.groups.get(_topic_of(job))
        _, task = CURRENT_TASK.get() or (None, None)
        needs_result = task is not None and bool(task.deliveries[0].results) and task.needs_result
        child, response = await self._send(
            (attempt, job, group, needs_result), is_retry=attempt > 1
        )
        child.job_count += 1
        if response is None or isinstance(response, bytes):
            if child.failure_counts:
                child.failure_counts.pop(_topic_of(job), None)
            self._release(child)
            if response is not None and task is not None:
                try:
                    await self.result_stores[group](task, response)
                except GiveUp as rejection:
                    await self._report(Report(attempt, job, True, None, group, str(rejection)))
                    raise
            return
        if isinstance(response, Exit):
            text = child.ending.text if child.ending else response
            death = ChildProcessError(f"the handler's process {text}")
            await self._report(Report(attempt, job, self._is_final(job, death), str(death), group))
            raise death
        error = response.to_error()
        child.failure_counts[_topic_of(job)] += _may_be_caused_by_child(error, response)
        if self._setup.final_failure_hooks and self._is_final(job, error):
            await self._report(Report(attempt, job, True, None), child)
        else:
            self._release(child)
        raise error

    async def _report(self, report: Report, child: Child | None = None) -> None:
        """Pass a failure to the application, in a child that the caller holds or in any other."""
        try:
            if child is None:
                child, response = await self._send(report, is_retry=True)
            else:
                response = await self._call(child, report)
        except StartError, Postpone:
            _log.error("no process is left to tell the application of a failed job")
            return
        if response is not None:
            _log.error("process %d ended while it handled a job's failure", child.process.pid)
        self._release(child)

    async def _send(
        self, message: Call | Report, *, is_retry: bool
    ) -> tuple[Child, Failure | Exit | bytes | None]:
        """Pass a message to an idle child, which the caller then holds."""
        for _ in range(self._size + 1):  # every child may have died while it was idle
            if len(self._idle) <= len(self._waiting):
                await self._wait_for_idle(1)
            if is_retry:  # the newest child is the least likely to have a broken connection
                self._idle.sort(key=lambda each: each.started_at)
            response = await self._call(child := self._idle.pop(), message)
            if not isinstance(response, Exit) or response.has_read:
                break
        return child, response

    async def _call(self, child: Child, message: Call | Report) -> Failure | Exit | bytes | None:
        child.busy_since = began_at = self.clock.read()
        outcome: str | None = "killed"
        try:
            response: Failure | Exit | bytes | None = await child.process.request(message)
            outcome = _outcome_of(response)
        except BaseException:
            child.ending = Ending(Reason.CANCELLED, "was killed, because its job was cancelled")
            child.process.kill()
            raise
        finally:
            child.busy_since = None
            if outcome and not isinstance(message, Report):
                self.counts.on_call(_topic_of(message[1]), outcome, self.clock.read() - began_at)
        return response

    def _release(self, child: Child) -> None:
        """Offer a child for the next job, or end it at a limit."""
        if child.ending is None and not child.process.ended.done():
            child.idle_bytes = self._measure(child.process)
            failure_count = 0
            if child.failure_counts and monotonic() >= child.kept_until:
                failure_count = max(child.failure_counts.values())
            child.ending = self._limits.after_job(child.job_count, child.idle_bytes, failure_count)
            if child.ending is None:
                self._set_idle(child)
            else:
                child.process.close()

    def _measure(self, process: ChildProcess) -> int:
        return process.resident_bytes() if self._limits.needs_memory else 0

    def _set_idle(self, child: Child) -> None:
        self._idle.append(child)
        self._changed.set()

    async def _wait_for_idle(self, count: int) -> None:
        """Wait until this many children are idle, besides one for each earlier caller."""
        self._waiting.append(ticket := Ticket())
        ticket.wake = self._changed.set
        try:
            while len(self._idle) < count + self._waiting.index(ticket):
                if self.failure is not None:
                    raise self.failure
                self._changed.clear()
                await self._changed.wait()
                if self.outage and self.failure is None:
                    raise Postpone(0)  # another worker may be able to run the job
        finally:
            self._waiting.leave(ticket)

    # --- Children ---------------------------------------------------------------------------------

    async def _supervise(self, slot: int) -> None:
        """Run one child after another.

        If a child has only failed, a system that it needs may be down, and may keep the next child
        from starting. So that start is tried without limit.
        """
        failures, was_failing = 0, False
        while not self._is_closing:
            try:
                began_at = monotonic()
                async with spawn() as process:
                    self._pids[slot] = process.pid
                    await self._load(process)
                    failures, self._start_problem, now = 0, "", monotonic()
                    kept_s = _LIFE_PER_START * (now - began_at) if was_failing else 0.0
                    child = Child(process, self._measure(process), now, now + kept_s)
                    await self._watch(child)
                    reason = child.ending.reason if child.ending else None
                    was_failing = reason is Reason.CHILD_FAILURES_MAX
            except (StartError, OSError) as error:
                failures += 1
                problem = f"cannot start {self._setup.handler}: {error}"
                if was_failing:
                    self._start_problem = f"cannot start {self._setup.handler}; see the log"
                    self._changed.set()
                elif failures == _START_ATTEMPTS or not self._has_started:
                    self.failure = self.failure or StartError(problem)
                    self._changed.set()
                    self._on_failure()
                    return
                _log.warning("%s", problem)
                await asyncio.sleep(min(failures / 2, _START_WAIT_S_MAX))

    async def _load(self, process: ChildProcess) -> None:
        loaded = process.request(self._setup._replace(is_replacement=self._has_started))
        deadline = self.clock.read() + self._limits.start_s
        while not loaded.done():
            if self.clock.read() >= deadline:
                process.abort()
                await asyncio.wait([process.ended], timeout=EXIT_S)
                raise StartError(f"its start exceeded --start-timeout {self._limits.start_s:g}")
            await asyncio.wait([loaded], timeout=_CHECK_S)
        if isinstance(response := loaded.result(), Exit):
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
                elapsed_s = self.clock.read() - child.busy_since
                child.ending = self._limits.during_job(elapsed_s, added_bytes)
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
            is_fault = reason in (Reason.CRASH, Reason.CHILD_FAILURES_MAX)
            level = logging.WARNING if is_fault else logging.INFO
            _log.log(level, "process %d %s", process.pid, text)


def _topic_of(job: Job) -> str:
    return (job[0] if isinstance(job, list) else job).topic


def _may_be_caused_by_child(error: Exception, failure: Failure) -> bool:
    """Whether a new process might not have this error."""
    if isinstance(error, GiveUp | DecodeError) or postponement_s(error) is not None:
        return False
    if isinstance(error, RetryAfter) and not failure.follows_error:  # as at a rate limit
        return False
    return cause_of(error, None) is Cause.RECORD


def _outcome_of(response: Failure | Exit | bytes | None) -> str | None:
    """The label of a call in the metrics; None if the handler was not called."""
    if response is None or isinstance(response, bytes):
        return "returned"
    if isinstance(response, Exit):
        return "killed" if response.has_read else None
    return "postponed" if response.base is Postpone else "raised"
