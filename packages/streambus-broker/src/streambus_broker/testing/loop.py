"""An asyncio event loop on virtual time, and the simulated processes that run on it.

Rules:

- The loop never waits: if nothing is ready, the clock moves to the next timer. If there is no timer
  either, the loop reports a deadlock.
- Every callback belongs to the simulated process that scheduled it, tracked by a context variable.
  The callbacks of a killed process are dropped, so the process stops abruptly. While the process is
  paused its callbacks are queued, and run when it resumes.
- There is no executor and no socket: ``run_in_executor`` runs inline, connections come from the
  simulated network.

Tests run tens of thousands of simulations, so the loop is kept minimal for speed. It has a timer
heap and a list of ready callbacks, but no selector. Callback handles store no reference to the
loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import heapq
import logging
import sys
from asyncio import base_events
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Callable, Coroutine
    from random import Random

current_process: contextvars.ContextVar[SimulatedProcess | None] = contextvars.ContextVar(
    "current_process", default=None
)

_CLOSE_TRIES_MAX = 100
_TASKS_MIN = 64


class SimulationError(Exception):
    """The simulation cannot continue, because of a deadlock or an unhandled error."""


class Network(Protocol):
    """The network operations that the loop and its processes use."""

    def listen(self, factory: Callable[[], Any], host: str, port: int) -> object:
        """Open a listener."""

    async def connect(self, factory: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        """Open a connection, and return its transport and protocol."""

    def forget(self, process: SimulatedProcess, *, reset: bool) -> None:
        """Remove the listeners and connections of a killed process."""


class World(Protocol):
    """The parts of `Simulation` that processes and the network use."""

    loop: SimulatedLoop
    random: Random
    buried: dict[asyncio.Task[Any], None]

    @property
    def network(self) -> Network:
        """The simulated network."""

    def wall_clock_ms(self) -> int:
        """Return the simulated Unix time in milliseconds."""

    def trace(self, *parts: str | float | bytes) -> None:
        """Add an event to the trace."""

    def happened(self, kind: str, *parts: str | float | bytes) -> None:
        """Count a fault, and add it to the trace."""


class Handle:
    """A scheduled callback, as ``call_soon`` and ``call_at`` return it."""

    __slots__ = ("_when", "args", "callback", "context", "process")

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
        when: float,
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.context = contextvars.copy_context() if context is None else context
        self.process = self.context.get(current_process)
        self._when = when

    def cancel(self) -> None:
        """Cancel the callback."""
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        """Whether the callback was cancelled."""
        return self.callback is None

    def when(self) -> float:
        """The virtual time at which the callback is due."""
        return self._when


class SimulatedProcess:
    """One process on one host.

    Attributes:
        name: The process name in the trace.
        host: Its address in the simulated network; several processes may share one.
        alive: False once killed; a killed process cannot be restarted.
        runs: Whether the process is alive and not paused.
        clock_skew_ms: How far its wall clock is ahead of the simulation's.
        thread_s: Returns a random delay before a simulated thread's result reaches the event loop.
            The loop keeps running during the delay.
    """

    def __init__(self, simulation: World, name: str, host: str) -> None:
        self.name = name
        self.host = host
        self.alive = True
        self.runs = True
        self.clock_skew_ms = 0
        self.thread_s: Callable[[], float] | None = None
        self.heard_s = 0.0  # when a thread's latest result reaches the loop
        self._simulation = simulation
        self._tasks: list[asyncio.Task[Any]] = []
        self._prune_threshold = _TASKS_MIN
        self._missed: list[Handle] = []

    def wall_clock_ms(self) -> int:
        """Milliseconds since 1970 as this process sees them."""
        return self._simulation.wall_clock_ms() + self.clock_skew_ms

    def start(self, main: Callable[..., Coroutine[Any, Any, Any]], *args: Any) -> asyncio.Task[Any]:
        """Run ``main(*args)`` as the process's first task."""
        context = contextvars.copy_context()
        context.run(current_process.set, self)
        return self._simulation.loop.create_task(main(*args), name=self.name, context=context)

    def adopt(self, task: asyncio.Task[Any]) -> None:
        """Track a task created in this process; finished tasks are dropped eventually."""
        self._tasks.append(task)
        if len(self._tasks) > self._prune_threshold:
            self._tasks = [each for each in self._tasks if not each.done()]
            self._prune_threshold = max(_TASKS_MIN, 2 * len(self._tasks))

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does; its host still accepts data for it."""
        if self.runs:
            self.runs = False
            self._simulation.trace("pause", self.name)

    def resume(self) -> None:
        """Resume the process, as SIGCONT does; overdue timers fire immediately."""
        if self.alive and not self.runs:
            self.runs = True
            self._simulation.trace("resume", self.name)
            missed, self._missed = self._missed, []
            self._simulation.loop.run_again(missed)

    def missed(self, handle: Handle) -> None:
        """Queue a due callback until the paused process resumes; drop it if the process is dead."""
        if self.alive:
            self._missed.append(handle)

    def kill(self, *, power_loss: bool = False) -> None:
        """Kill the process immediately, as SIGKILL does.

        Args:
            power_loss: Also power off the host, so that peers get no notification. Otherwise the
                operating system resets the connections.
        """
        if not self.alive:
            return
        self.alive = self.runs = False
        self._missed.clear()
        self._simulation.trace("kill", self.name, "by power loss" if power_loss else "")
        self._simulation.network.forget(self, reset=not power_loss)
        tasks, self._tasks = [task for task in self._tasks if not task.done()], []
        # Defer the clean-up: the caller may be one of these tasks, and a running coroutine cannot
        # be closed.
        self._simulation.buried.update(dict.fromkeys(tasks))
        self._simulation.loop.call_soon(
            _close_coroutines, self, tasks, context=contextvars.Context()
        )


def _close_coroutines(process: SimulatedProcess, tasks: list[asyncio.Task[Any]]) -> None:
    """Close the coroutines of a dead process; their clean-up has no outside effect."""
    # Callbacks scheduled during cleanup belong to the dead process, so they are dropped.
    current_process.set(process)
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # it did not forget them
        close_coroutine(task)


def close_coroutine(task: asyncio.Task[Any]) -> None:
    """Close a task's coroutine, ignoring any awaits, errors and log output of its clean-up."""
    coroutine: Any = task.get_coro()
    disabled, unraisable_hook = logging.root.manager.disable, sys.unraisablehook
    logging.disable()
    # A nested coroutine that awaits in its clean-up is dropped, and its finalizer reports an error.
    sys.unraisablehook = lambda _: None
    try:
        for _ in range(_CLOSE_TRIES_MAX):
            with contextlib.suppress(BaseException):
                coroutine.close()
                return
    finally:
        sys.unraisablehook = unraisable_hook
        logging.disable(disabled)


# The stubs type the loop's methods with TypeVarTuples and its own handles; here the arguments only
# pass through.
# mypy: disable-error-code=override
class SimulatedLoop(base_events.BaseEventLoop):
    """An asyncio event loop under virtual time.

    ``network`` is set by the simulation that owns the loop.

    Attributes:
        now_s: Virtual seconds since the simulation began.
        steps: Callbacks that were run.
        aligns_timers: Whether brokers let their periodic timers end together, as on a real loop.
            False by default: simulated brokers share this clock, so all would act in step.
    """

    network: Network
    _ready: deque[Any]  # created by the base class; only this class appends to it
    _stopping: bool

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self._timers: list[tuple[float, int, Handle]] = []
        self._timer_count = 0
        self.steps = 0
        self.aligns_timers = False
        self.set_task_factory(_make_task)
        # Called for every future, so avoid a Python frame.
        self.get_debug = bool  # type: ignore[method-assign]  # False, as a call that C makes
        make_future = partial(asyncio.Future, loop=self)
        self.create_future = make_future  # type: ignore[method-assign]  # also a C call

    def time(self) -> float:
        """Virtual seconds since the simulation began."""
        return self.now_s

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        handle = Handle(callback, args, context, self.now_s)
        self._ready.append(handle)
        return handle

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        return self.schedule(Handle(callback, args, context, when))

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        return self.schedule(Handle(callback, args, context, self.now_s + delay))

    def schedule(self, handle: Handle) -> Handle:
        """Schedule a callback; callbacks due at the same time run in the order of scheduling."""
        self._timer_count += 1
        heapq.heappush(self._timers, (handle._when, self._timer_count, handle))
        return handle

    def run_again(self, handles: list[Handle]) -> None:
        """Run the callbacks that a paused process missed."""
        self._ready.extend(handles)

    def call_soon_threadsafe(
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        process = current_process.get()
        if process is None or process.thread_s is None:
            return self.call_soon(callback, *args, context=context)
        process.heard_s = max(process.heard_s, self.now_s + process.thread_s())
        return self.call_at(process.heard_s, callback, *args, context=context)

    def empty_context(self) -> contextvars.Context:
        """The context for a client's background task, which belongs to the current process."""
        context = contextvars.Context()
        context.run(current_process.set, current_process.get())
        return context

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as exc:  # noqa: BLE001 - handed to the awaiting task
            future.set_exception(exc)
        return future

    async def getaddrinfo(self, host: Any, port: Any, **_: Any) -> Any:
        return [(2, 1, 6, "", (host, port))]

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None,
                            **_: Any) -> Any:  # fmt: skip
        return self.network.listen(protocol_factory, host, port)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None,
                                **_: Any) -> Any:  # fmt: skip
        return await self.network.connect(protocol_factory, host, port)

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:
        """Do nothing: the simulation has no signals."""

    def remove_signal_handler(self, sig: int) -> bool:
        return True

    def close(self) -> None:
        self._timers.clear()
        super().close()

    def _run_once(self) -> None:
        """Run event loop iterations until the loop stops; this saves one call per iteration.

        An iteration runs all ready callbacks. If none is ready, it first advances the clock to the
        next timers. Callbacks that become ready meanwhile run in the next iteration.
        """
        ready, timers, pop_timer, next_ready = (
            self._ready, self._timers, heapq.heappop, self._ready.popleft
        )  # fmt: skip
        while True:
            if not ready and not self._stopping:
                while timers and timers[0][2].callback is None:
                    pop_timer(timers)
                if not timers:
                    raise SimulationError(
                        f"deadlock at {self.now_s:.6f} s: nothing will ever happen"
                    )
                if timers[0][0] > self.now_s:
                    self.now_s = timers[0][0]
            now_s = self.now_s
            while timers and timers[0][0] <= now_s:
                ready.append(pop_timer(timers)[2])
            count = len(ready)
            self.steps += count
            for _ in range(count):
                handle: Handle = next_ready()
                callback, process = handle.callback, handle.process
                if callback is None:
                    continue
                if process is not None and not process.runs:
                    process.missed(handle)
                    continue
                try:
                    handle.context.run(callback, *handle.args)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as exc:  # noqa: BLE001 - reported, as asyncio's handles do
                    self.call_exception_handler(
                        {"message": f"Exception in callback {callback}", "exception": exc}
                    )
            if self._stopping:
                return

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        """Drop an abandoned generator without closing it: it belonged to a killed process."""
        self._asyncgens.discard(agen)  # type: ignore[attr-defined]  # the base class's own

    def _process_events(self, event_list: list[Any]) -> None:
        """Do nothing: the simulation has no I/O events."""

    def _write_to_self(self) -> None:
        """Do nothing: this loop never sleeps, so it needs no wake-up."""


def _make_task(loop: Any, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, **options)
    context = options.get("context")
    process = current_process.get() if context is None else context.get(current_process)
    if process is not None:
        process.adopt(task)
    return task
