"""One simulated world: seed, loop, network, processes, clock and trace."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import anyio.to_thread
import msgpack
import xxhash
from anyio._backends import _asyncio as anyio_on_asyncio

from streambus_broker.testing.loop import (
    SimulatedLoop,
    SimulatedProcess,
    SimulationError,
    close_coroutine,
)
from streambus_broker.testing.network import Faults, SimulatedNetwork

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

_ResultT = TypeVar("_ResultT")

EPOCH_MS = 1_700_000_000_000  # where the simulated wall clock begins
_TRACE_LINES_MAX = 1_000_000
_EVENTS_MAX = 1000


@contextlib.contextmanager
def _inline_threads() -> Iterator[None]:
    """Run anyio's thread calls inline, because real threads do not follow virtual time."""

    async def run_sync(func: Callable[..., Any], *args: Any, **_: Any) -> Any:
        await asyncio.sleep(0)
        return func(*args)

    real = anyio.to_thread.run_sync
    anyio.to_thread.run_sync = run_sync  # type: ignore[assignment]  # its types are TypeVarTuples
    try:
        yield
    finally:
        anyio.to_thread.run_sync = real


class Simulation:
    """A deterministic simulation's event loop, network and trace; a seed reproduces a run.

    Attributes:
        seed: The seed.
        random: The one source of randomness.
        loop: The simulated event loop.
        network: The simulated network.
        keep_trace: Whether the trace is kept as text.
        lines: The lines of the trace, if ``keep_trace`` is set.
        counts: The number of faults of each kind.
        work_step_s: The seconds that one step of a read or a time slice takes, in brokers that
            start afterwards. It makes long work pause, but does not advance the loop's time.
    """

    def __init__(
        self, seed: int, faults: Faults | None = None, *, keep_trace: bool = False
    ) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.loop = SimulatedLoop()
        self.network = SimulatedNetwork(self, faults)
        self.loop.network = self.network
        self.lines: list[str] = []
        self.counts: Counter[str] = Counter()
        self._events: list[tuple[Any, ...]] = []
        self.errors: list[dict[str, Any]] = []
        self.buried: dict[asyncio.Task[Any], None] = {}  # killed processes' tasks, which never end
        self.keep_trace = keep_trace
        self.work_step_s = 0.0
        self._digest = xxhash.xxh3_64()
        self.loop.set_exception_handler(lambda _, context: self._failed(context))
        self._main: asyncio.Task[Any] | None = None

    @property
    def digest(self) -> str:
        """A checksum of the whole trace: equal runs have equal digests."""
        self._digest_events()
        return self._digest.hexdigest()

    def wall_clock_ms(self) -> int:
        """Return the simulated Unix time in milliseconds."""
        return EPOCH_MS + int(self.loop.time() * 1000)

    def trace(self, *parts: str | float | bytes) -> None:
        """Add an event to the trace; the parts are formatted only if `keep_trace` is set."""
        events = self._events
        events.append((self.loop.now_s, *parts))
        if len(events) >= _EVENTS_MAX:
            self._digest_events()
        if self.keep_trace:
            self.note(" ".join(str(part) for part in parts))

    def note(self, text: str) -> None:
        """Add a line to the trace text without affecting the digest."""
        if self.keep_trace and len(self.lines) < _TRACE_LINES_MAX:
            self.lines.append(f"{self.loop.time():14.6f} {text}")

    def happened(self, kind: str, *parts: str | float | bytes) -> None:
        """Count a fault, and add it to the trace."""
        self.counts[kind] += 1
        self.trace(kind, *parts)

    def _digest_events(self) -> None:
        self._digest.update(msgpack.packb(self._events))
        self._events.clear()

    def process(self, name: str, host: str) -> SimulatedProcess:
        """Create a process; its host is up from now on."""
        self.network.set_down(host, down=False)
        return SimulatedProcess(self, name, host)

    def run(
        self, main: Callable[[], Coroutine[Any, Any, _ResultT]], *, limit_s: float = 86_400.0
    ) -> _ResultT:
        """Run ``main()`` to completion in virtual time; then close the simulation.

        Args:
            main: The script of the run; it belongs to no process and cannot be killed.
            limit_s: The timeout in virtual seconds.

        Raises:
            SimulationError: The simulation has deadlocked, or an error was not handled.
            AssertionError: An assertion failed, and nothing handled it: a guarantee is broken.
            TimeoutError: The run exceeded ``limit_s``.
        """

        async def limited() -> _ResultT:
            self._main = asyncio.current_task()
            async with asyncio.timeout(limit_s):
                return await main()

        asyncio.set_event_loop(self.loop)
        try:
            with _inline_threads():
                try:
                    result = self.loop.run_until_complete(limited())
                except BaseException:
                    with contextlib.suppress(Exception):  # do not mask the original error
                        self._end_tasks(limit_s=60)  # a paused broker's tasks would never end
                    raise
                self._end_tasks()
        except asyncio.CancelledError:
            if not self.errors:
                raise
        finally:
            asyncio.set_event_loop(None)
            self.loop.close()
            self._forget_killed_tasks()
        if self.errors:
            self._raise_first()
        return result

    def _failed(self, context: dict[str, Any]) -> None:
        """End the run after an unhandled error."""
        self.errors.append(context)
        if self._main is not None and not self._main.done():
            self._main.cancel()

    def _raise_first(self) -> NoReturn:
        first = self.errors[0]
        error = first.get("exception")
        if isinstance(error, AssertionError):
            raise error
        raise SimulationError(
            f"seed {self.seed}: {len(self.errors)} unhandled error(s); "
            f"the first: {first.get('message')}: {error!r}"
        ) from error

    def _end_tasks(self, limit_s: float | None = None) -> None:
        """Cancel the remaining tasks, so that none outlives the simulation."""
        tasks = [task for task in asyncio.all_tasks(self.loop) if task not in self.buried]
        for task in tasks:
            task.cancel()
        if tasks:
            ended = asyncio.gather(*tasks, return_exceptions=True)
            if limit_s is None:
                self.loop.run_until_complete(ended)
            else:
                self.loop.run_until_complete(asyncio.wait([ended], timeout=limit_s))
        # Generators that are still open were left behind by killed processes: nobody closes them.

    def _forget_killed_tasks(self) -> None:
        """Release the tasks of killed processes, which anyio's per-task state would keep alive.

        Otherwise the tasks would keep the whole simulation in memory. Their coroutines are closed
        here, because the garbage collector might otherwise close them later, on another
        simulation's event loop.
        """
        for task in {*self.buried, *asyncio.all_tasks(self.loop)}:
            anyio_on_asyncio._task_states.pop(task, None)
            close_coroutine(task)
        self.buried.clear()
