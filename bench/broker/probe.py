"""A broker that watches its own event loop and garbage collector, as a process of its own.

    python -m bench.broker.probe DIRECTORY
    python -m bench.broker.probe --idle

The second is the baseline: the same timer on an idle loop, which measures only the machine's
delays. The probe prints ``listening on ADDRESS``. When its standard input ends, it stops and prints
one JSON object, in milliseconds. That holds the lateness of a 1 ms timer, the loop's own share of
it, and the garbage collector's pauses.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import time
from typing import Any

from streambus_broker import Broker, BrokerConfig
from streambus_broker.commands.collector import tune_collector
from streambus_broker.environment import new_event_loop

_TICK_S = 0.001


class Probe:
    """Measures from `start` on."""

    def __init__(self) -> None:
        self.late_ms: list[float] = []
        self.worked_late_ms: list[float] = []
        self.pauses_ms: list[float] = []
        self._began_s = 0.0

    def start(self) -> None:
        """Begin to measure."""
        gc.callbacks.append(self._on_gc)
        self._worked_s = time.thread_time()
        self._due_s = time.perf_counter() + _TICK_S
        asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        now_s = time.perf_counter()
        late_ms = max(0.0, now_s - self._due_s) * 1e3
        self.late_ms.append(late_ms)
        # The loop's own share is at most its thread's CPU time.
        worked_ms = (time.thread_time() - self._worked_s) * 1e3
        self.worked_late_ms.append(min(late_ms, worked_ms))
        self._worked_s = time.thread_time()
        self._due_s = time.perf_counter() + _TICK_S
        asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _on_gc(self, phase: str, _: dict[str, Any]) -> None:
        if phase == "start":
            self._began_s = time.perf_counter()
        else:
            self.pauses_ms.append((time.perf_counter() - self._began_s) * 1e3)


async def idle() -> None:
    """Measure a loop without any work until the standard input ends."""
    probe = Probe()
    print("listening on nothing", flush=True)
    probe.start()
    await _input_ended()
    print(json.dumps({"late_ms": probe.late_ms}), flush=True)


async def _input_ended() -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin.fileno(), ended.set)
    await ended.wait()
    loop.remove_reader(sys.stdin.fileno())


async def main(directory: str) -> None:
    """Serve and measure until the standard input ends."""
    probe = Probe()
    config = BrokerConfig(data_dir=directory, listen="127.0.0.1:0", http="off")
    async with Broker(config) as broker:
        tune_collector()
        print(f"listening on {broker.address}", flush=True)
        probe.start()
        await _input_ended()
        stats = broker.data_tree.stats()
        ticks = len(probe.late_ms)  # the shutdown is not measured
    result = {
        "late_ms": probe.late_ms[:ticks],
        "worked_late_ms": probe.worked_late_ms[:ticks],
        "pauses_ms": probe.pauses_ms,
        "flushes": stats.flushes,
        "merges": stats.merges,
        "moves": stats.moves,
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(idle() if sys.argv[1] == "--idle" else main(sys.argv[1]))
