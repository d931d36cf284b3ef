"""A broker in a child process that measures the steps of its own event loop.

A timer reads the thread's CPU time. The difference between two readings is the time for which the
loop has served no other client, regardless of the load on the machine. Periodic jobs run only on
demand, so that each figure belongs to one cause.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import signal
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_broker.broker import Broker
from streambus_broker.commands.collector import tune_collector
from streambus_broker.config.broker import BrokerConfig
from streambus_broker.coordinators.group.offsets import OffsetReset
from streambus_broker.environment import new_event_loop
from streambus_broker.network.steps import run_to_completion

if TYPE_CHECKING:
    from multiprocessing.connection import Connection
    from types import FrameType

_TICK_S, _SAMPLE_S = 0.002, 0.004
_FREE_PORT = "127.0.0.1:0"


class Longest(NamedTuple):
    """The longest step and garbage collection of a period, and the functions of that step."""

    step_ms: float = 0.0
    collection_ms: float = 0.0
    functions: str = ""


class Probe:
    """Measures a broker; the parent process calls the public methods."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._longest = Longest()
        self._samples: Counter[str] = Counter()
        self._ticked_s = self._collecting_s = time.thread_time()
        self._jobs = {job.name: job.work for job in broker.jobs.jobs if job.interval_s}
        for job in broker.jobs.jobs:
            if job.interval_s:
                job.work = lambda: None
        gc.callbacks.append(self._time_collection)
        self._tick()

    def _tick(self) -> None:
        step_ms = (time.thread_time() - self._ticked_s) * 1000
        if step_ms > self._longest.step_ms:
            functions = ", ".join(f"{name} {n}" for name, n in self._samples.most_common(16))
            self._longest = self._longest._replace(step_ms=step_ms, functions=functions)
        self._samples.clear()
        self._ticked_s = time.thread_time()
        asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _time_collection(self, phase: str, _: object) -> None:
        """Time a collection on any thread: it holds the interpreter lock throughout."""
        if phase == "start":
            self._collecting_s = time.thread_time()
        elif (ms := (time.thread_time() - self._collecting_s) * 1000) > self._longest.collection_ms:
            self._longest = self._longest._replace(collection_ms=ms)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        codes = (each.f_code for each, _ in traceback.walk_stack(frame))
        ours = (each for each in codes if "streambus_" in each.co_filename)
        self._samples.update({f"{Path(each.co_filename).stem}.{each.co_name}": 1 for each in ours})

    async def profile(self) -> None:
        """Sample the stack from now on."""
        signal.signal(signal.SIGPROF, self._sample)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_S, _SAMPLE_S)

    async def longest(self) -> Longest:
        """End a period, and begin the next."""
        await asyncio.sleep(2 * _TICK_S)
        found, self._longest = self._longest, Longest()
        return found

    async def addresses(self) -> tuple[str | None, ...]:
        """The addresses for native clients, Kafka clients and HTTP."""
        return self._broker.address, self._broker.kafka_address, self._broker.http_address

    async def jobs(self) -> list[str]:
        """The names of the periodic jobs."""
        return list(self._jobs)

    async def run_job(self, name: str) -> None:
        """Run a periodic job once."""
        if inspect.isawaitable(result := self._jobs[name]()):
            await result

    async def add_groups(self, names: list[str], topic: str) -> None:
        """Create groups that have one offset each; requests would take ten times as long."""
        partitions = self._broker.node.state.topics[topic].partitions
        for count, name in enumerate(names):
            number = count % len(partitions)
            offset = OffsetReset(partitions[number].partition_id, topic, number, 0)
            coordinator = self._broker.coordinators.for_group(name)
            run_to_completion(coordinator.reset_offsets(name, [offset], dry_run=False))
            if count % 100 == 0:
                await coordinator.committed()

    async def collect_everything(self) -> None:
        """Run a full garbage collection."""
        gc.unfreeze()
        gc.collect()


def serve(folder: str, parent: Connection) -> None:
    """Run a broker, and answer the parent's calls until the process is killed."""

    async def run() -> None:
        ports: dict[str, Any] = dict.fromkeys(("listen", "kafka_listen", "http"), _FREE_PORT)
        async with Broker(BrokerConfig(data_dir=folder, backup_rehearsal_ms=-1, **ports)) as broker:
            tune_collector()
            probe = Probe(broker)
            while True:
                method, *arguments = await asyncio.to_thread(parent.recv)
                parent.send(await getattr(probe, method)(*arguments))

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run())
