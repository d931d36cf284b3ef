"""The supervisor: keeps a host's broker processes running, and changes their number.

Rules:

- Process 0 starts first. It locks the data directory, so nothing is written before it listens. It
  stops last, because it may be the only voter. If only the others have data, they start with it,
  so that it can join them.
- Every process that has data runs, until the cluster has removed it. Its folder is deleted only
  if both the process itself and process 0 report the removal, or if the process is surplus and
  has never joined.
- A process whose folder is missing or empty starts only if process 0 confirms that no records
  depend on it, or if the operator gives them up.
- A process that ends or hangs is started again, with a growing pause while it keeps failing.
- The supervisor keeps the HTTP port open, and one process serves it until that process ends.
  Connections then wait in the backlog for the next one.
- The supervisor tells every process where the others listen, so they connect locally.
- All processes have the same release and settings. If a restart would change either, the whole
  service restarts.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, TextIO

from streambus_broker.config.processes import process_node_id
from streambus_broker.environment import wall_clock_ms
from streambus_broker.errors import ProcessError
from streambus_broker.network.listener import bind
from streambus_broker.processes.channel import Exit, Growth, GrowthCheck
from streambus_broker.processes.child import CHECK_S, Child
from streambus_broker.processes.layout import Layout, Target
from streambus_broker.processes.metadata_check import check_metadata
from streambus_broker.processes.settings import (
    BOUND,
    addresses,
    check_count,
    process_settings,
    service_settings,
)
from streambus_broker.telemetry.health import ProcessState
from streambus_broker.telemetry.logs import LogSink
from streambus_client.runtime.children import reap_orphans

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine

    from streambus_broker.config.broker import BrokerConfig

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.1, 30.0
_STABLE_S = 10.0
"""A process that has run for this long is restarted with the shortest pause."""
_POLL_S = 0.05
_STEP_S_MAX = 2.0
_CALL_TIMEOUT_S = 30.0
_ANNOUNCE_TIMEOUT_S = 60.0
_HANDOVER_S = 15.0
"""The time that a stopping process gets in addition to ``shutdown_timeout_ms``."""


class Supervisor:
    """Runs the processes of one data directory.

    Args:
        config: The service's settings.
        count: The requested number of processes; None keeps the directory's.
        log_stream: Where the log lines of all processes go.
        is_reconfigured: Tells whether the settings have changed since the start.

    Attributes:
        stop: Set it to stop the service.

    Raises:
        ConfigError: There are not enough ports or node ids.
        StoredStateError: The directory is incomplete, inconsistent, or of a later format.
        OSError: The directory cannot be read.
    """

    def __init__(
        self,
        config: BrokerConfig,
        count: int | None,
        log_stream: TextIO,
        is_reconfigured: Callable[[], bool],
    ) -> None:
        self.stop = asyncio.Event()
        self._config = config
        self._log_stream = log_stream
        self._logger = LogSink(log_stream, wall_clock_ms).logger("broker", config.levels())
        self._is_reconfigured = is_reconfigured
        self._layout = Layout(config.data_dir)
        self._stored = self._layout.read()
        self._count = count or self._stored.processes
        folders = self._layout.directories()
        self._existing = {0, *filter(self._layout.has_data, folders)}
        self._unstarted = {*range(self._count), *folders} - self._existing
        self._is_new_directory = not self._layout.used_directories()
        self._children: dict[int, Child] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._http: socket.socket | None = None
        self._ending = asyncio.Event()
        self._failure: BaseException | None = None
        self._progress = self._obstacle = ""
        check_count(config, max(self._existing | self._unstarted) + 1)
        if not (config.join or "," in config.voters):
            self._layout.check_complete()
        check_metadata(config.node_id, folders)
        if count is None and self._count > 1:
            event = (
                f"the data directory keeps its {self._count} processes; --processes changes that"
            )
            self._logger.info("supervise", event)

    async def run(self, announce: Callable[[str], None], on_stop: Callable[[], None]) -> bool:
        """Run the service until it is stopped; return whether it should be executed again.

        Args:
            announce: Called with the lines for stdout, once clients can connect.
            on_stop: Called when a requested stop begins.

        Raises:
            AddressInUseError: Another program has a port of one of the processes.
            ProcessError: Process 0 cannot start, the host was removed, or the stop was not clean.
        """
        for address in addresses(self._config, "http").values():
            self._http, _ = bind(address, "http")
        for index in sorted(self._existing) if self._layout.has_lost_first() else (0,):
            self._launch(index)
        self._spawn(self._start_others(announce))
        self._spawn(self._end_on_stop(on_stop))
        self._spawn(self._reap_orphans())
        await self._ending.wait()
        timeout_s = self._config.shutdown_timeout_ms / 1000 + _HANDOVER_S
        first, *others = self._children.values()
        clean = await asyncio.gather(*(each.stop(timeout_s) for each in others))
        clean.append(await first.stop(timeout_s))
        for task in self._tasks:
            task.cancel()
        if self._http is not None:
            self._http.close()
        if self._failure is not None:
            raise self._failure
        if self.stop.is_set() and not all(clean):
            raise ProcessError("a process did not stop cleanly; its next start runs crash recovery")
        return not self.stop.is_set()

    async def _end_on_stop(self, on_stop: Callable[[], None]) -> None:
        await self.stop.wait()
        on_stop()
        self._ending.set()

    async def _reap_orphans(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            if None not in (pids := {each.pid for each in self._children.values()}):
                reap_orphans(pids)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task whose failure ends the service."""

        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            if not task.cancelled() and task.exception() is not None:
                self._failure = self._failure or task.exception()
                self._ending.set()

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(on_done)

    # --- running -------------------------------------------------------------------------------

    def _launch(self, index: int) -> None:
        self._unstarted.discard(index)
        self._existing.add(index)
        self._children[index] = Child(index, self._log_stream, self._logger, self._on_listening)
        self._spawn(self._keep_running(self._children[index]))
        self._share_addresses()

    def _share_addresses(self) -> None:
        local = {
            process_node_id(self._config.node_id, index): e.start.shared["join"] if e.start else ""
            for index, e in self._children.items()
            if not e.is_removed
        }
        for child in self._children.values():
            self._spawn(child.call(_CALL_TIMEOUT_S, "set_addresses", local))

    def _on_listening(self) -> None:
        self._share_addresses()
        self._assign_http()
        has_tls = {i: e.start.shared["security"] for i, e in self._children.items() if e.start}
        if has_tls.get(0) and not all(has_tls.values()):  # `security init` or a token, since then
            self._logger.info("supervise", "restarting with the certificates that process 0 found")
            self._ending.set()

    def _assign_http(self) -> None:
        """Give the HTTP port to the most stable process, unless one serves it already."""
        listening = [each for each in self._children.values() if each.is_listening]
        if self._http is not None and listening and not any(e.serves_http for e in listening):
            child = min(listening, key=lambda each: (each.crashes, each.index))
            child.serves_http = True
            self._spawn(child.call(_CALL_TIMEOUT_S, "serve_http", self._http.fileno()))

    async def _start_others(self, announce: Callable[[str], None]) -> None:
        while (first := self._children[0].start) is None:  # noqa: ASYNC110 - only at the start
            await asyncio.sleep(_POLL_S)
        await self._discard_unjoined()
        for index in sorted((self._existing | self._unstarted) - self._children.keys()):
            for key in BOUND:
                for address in addresses(self._config, key, index).values():
                    bind(address, key)[0].close()
        for index in sorted(self._existing - self._children.keys()):
            self._launch(index)
        self._spawn(self._resize())
        # A host that needs no other waits for its processes, so that the first topic is spread.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_ANNOUNCE_TIMEOUT_S):
                while first.has_local_quorum and await self._is_starting():  # noqa: ASYNC110 - as above
                    await asyncio.sleep(_POLL_S)
        if not self._ending.is_set():
            announce(first.banner)

    async def _is_starting(self) -> bool:
        ready = await self._gather(_CALL_TIMEOUT_S, "is_ready")
        return bool(self._unstarted and not self._obstacle) or not all(
            ready.get(index) or each.crashes or each.is_removed
            for index, each in self._children.items()
        )

    async def _keep_running(self, child: Child) -> None:
        loop, pause_s = asyncio.get_running_loop(), _PAUSE_S_MIN
        had_data = False
        while not (self._ending.is_set() or child.is_removed):
            if self._layout.has_data(child.index):
                had_data = True
            elif child.index and (had_data or child.start is not None):
                del self._children[child.index]
                self._existing.remove(child.index)
                self._unstarted.add(child.index)
                return
            settings, first = process_settings(self._config, child.index), self._children[0]
            if child is not first and first.start is not None:
                settings |= first.start.shared
            began_s = loop.time()
            handlers: dict[str, Any] = {
                "gather": self._gather,
                "settings": lambda: service_settings(self._config),
                "states": self._states,
            }
            hang_timeout_s = self._config.process_hang_timeout_ms / 1000
            code = await child.run(settings, handlers, self._http, hang_timeout_s)
            if self._ending.is_set():
                return
            self._assign_http()
            if code == Exit.OUTDATED or (code == Exit.RESTART and self._is_reconfigured()):
                self._logger.info("supervise", "restarting with a new release or new settings")
                self._ending.set()
            elif child is first and first.start is None:
                raise ProcessError(_describe_exit(child, code), 2 if code == 2 else 1)
            elif code == Exit.REMOVED:
                self._on_removal(child)
            elif code != Exit.RESTART:
                child.crashes += 1
                pause_s = _PAUSE_S_MIN if loop.time() - began_s > _STABLE_S else pause_s
                event = f"{_describe_exit(child, code)}; restarting it in {pause_s:g} s"
                self._logger.error("supervise", event, category="internal", process=child.index)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    def _on_removal(self, child: Child) -> None:
        child.is_removed = True
        self._share_addresses()
        self._logger.info("supervise", "process was removed from the cluster", process=child.index)
        if all(each.is_removed for each in self._children.values()):
            raise ProcessError(
                f"broker {self._config.node_id} was removed from this cluster; to add it again,"
                " empty its data directory and start it with --join"
            )

    # --- changing the number of processes ------------------------------------------------------

    async def _resize(self) -> None:
        """Take steps whenever the processes differ from the requested ones."""
        pause_s = _PAUSE_S_MIN
        while not self._ending.is_set():
            try:
                progress = await self._step()
            except OSError as error:  # the brokers must keep running on a full disk
                progress = self._obstacle = f"the data directory cannot be changed: {error}"
            if progress != self._progress:
                self._progress, pause_s = progress, _PAUSE_S_MIN
                log = self._logger.warning if self._obstacle else self._logger.info
                log("resize", progress or "the partitions are spread", processes=self._count)
            await asyncio.sleep(pause_s)
            pause_s = min(1.3 * pause_s, _STEP_S_MAX)

    async def _step(self) -> str:
        """Take the next step; return the remaining work, or ""."""
        first = self._children[0]
        for index in sorted(self._unstarted):
            if self._layout.take_start_empty(index):
                self._launch(index)
        self._obstacle = self._obstacle if self._unstarted else ""
        await self._discard_removed()
        if self._unstarted:
            new = sorted(self._unstarted)
            answer = await first.call(_CALL_TIMEOUT_S, "check_growth", new, self._is_new_directory)
            check = GrowthCheck(*answer) if answer else GrowthCheck(Growth.UNKNOWN)
            self._obstacle = check.reason
            if check.status != Growth.READY:
                return self._obstacle or "waiting for the cluster's controller"
            await self._store(is_reached=False)
            for index in new:
                self._launch(index)
            self._is_new_directory = False
        kept = sorted(index for index in self._children if index < self._count)
        has_surplus = len(kept) < len(self._children)
        if self._stored == Target(self._count, is_reached=True) and not has_surplus:
            return ""
        await self._store(is_reached=False)
        left: str | None = await first.call(_CALL_TIMEOUT_S, "resize", kept)
        if left is None:
            return "waiting for process 0"
        if left or has_surplus:
            return left or "waiting for the removed processes to stop"
        await asyncio.to_thread(self._layout.purge)
        await self._store(is_reached=True)
        return ""

    async def _discard_unjoined(self) -> None:
        """Drop the surplus processes that never joined, because they may be unable to start."""
        for index in sorted(self._existing - self._children.keys()):
            if index >= self._count and await asyncio.to_thread(self._layout.is_unjoined, index):
                with contextlib.suppress(OSError):  # it then joins, and is removed as usual
                    await asyncio.to_thread(self._layout.discard, index)
                    self._existing.remove(index)

    async def _discard_removed(self) -> None:
        for index in [i for i, each in self._children.items() if i and each.is_removed]:
            if await self._children[0].call(_CALL_TIMEOUT_S, "is_removed", index):
                await asyncio.to_thread(self._layout.discard, index)
                del self._children[index]
                self._existing.remove(index)
                if index < self._count and not self._stored.is_reached:
                    self._unstarted.add(index)  # the count was raised while the process retired

    async def _store(self, *, is_reached: bool) -> None:
        if (target := Target(self._count, is_reached)) != self._stored:
            await asyncio.to_thread(self._layout.write, target)
            self._stored = target

    # --- calls from the processes --------------------------------------------------------------

    async def _gather(self, timeout_s: float, name: str, *arguments: Any) -> dict[int, Any]:
        """Call every process; return the answers that came in time, by index."""
        children = dict(sorted(self._children.items()))
        calls = (each.call(timeout_s, name, *arguments) for each in children.values())
        answers = zip(children, await asyncio.gather(*calls), strict=True)
        return {index: answer for index, answer in answers if answer is not None}

    def _states(self) -> tuple[list[ProcessState], str]:
        """The processes that should be running, and the remaining work of a resize."""
        now_s, states = asyncio.get_running_loop().time(), []
        for index in sorted(self._existing | (set() if self._obstacle else self._unstarted)):
            state = ProcessState(index, process_node_id(self._config.node_id, index))
            if (child := self._children.get(index)) is None:
                states.append(state)
            elif not child.is_removed:
                silent_s = now_s - (child.silent_since_s or now_s)
                states.append(state._replace(crashes=child.crashes, silent_s=silent_s))
        return states, self._progress


def _describe_exit(child: Child, code: int) -> str:
    if code < 0:
        return f"process {child.index} was killed by signal {-code}"
    return f"process {child.index} ended with code {code}: {child.last_error}".removesuffix(": ")
