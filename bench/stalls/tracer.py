"""Runs ``streambus serve``, and logs each stall with its cause. Needs Linux.

Usage: ``python -m bench.stalls.tracer LOG serve OPTION...``

A stall is a time of over 10 ms in which the event loop runs no timer, or in which it does, but one
log sync remains unfinished. Its cause is the largest part of that time, by the kernel's accounts.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import json
import os
import signal
import sys
import threading
import time
import traceback
from collections import Counter, deque
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

from streambus_broker.commands.serve import run_arguments
from streambus_broker.log.durability import DurabilityQueue

if TYPE_CHECKING:
    from types import FrameType

_STALL_S, _TICK_S, _SAMPLE_S = 0.010, 0.002, 0.004
_FILE_CALLS = ("fdatasync", "fsync", "pwrite", "pwritev", "pread", "unlink", "close", "ftruncate")
_libc = ctypes.PyDLL(None)  # keeps the GIL, so that a reading causes no thread switch
_buffer = ctypes.create_string_buffer(128)


def _fields(descriptor: int) -> list[bytes]:
    length = _libc.pread(descriptor, _buffer, len(_buffer), ctypes.c_long(0))
    return _buffer.raw[:length].split()


def _place(frame: FrameType | None) -> str:
    codes = (each.f_code for each, _ in traceback.walk_stack(frame))
    ours = [each for each in codes if "streambus_" in each.co_filename][:4]
    return "<".join(each.co_qualname for each in ours)


class _Clocks(NamedTuple):
    """Running totals in seconds; all but ``process`` and ``stolen`` concern the loop's thread."""

    wall: float
    running: float
    runnable: float
    process: float
    stolen: float
    collecting: float
    in_files: float


class Tracer:
    """Watches the running event loop and the syncs of one queue."""

    def __init__(self, queue: DurabilityQueue, log: TextIO) -> None:
        self._queue, self._log = queue, log
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._stat = os.open("/proc/stat", os.O_RDONLY)
        self._collecting_s = self._collection_began_s = self._in_files_s = 0.0
        self._places: list[str] = []  # a list, because a signal handler extends it at any time
        self._calls: deque[list[Any]] = deque(maxlen=200)  # thread, function, start, end
        self._wait_channels: dict[int, int] = {}
        self._sync_thread = 0
        self._sync: int | None = None
        self._sync_waits: dict[str, float] = {}
        self._last = self._sync_began = self._read()
        for name in _FILE_CALLS:
            self._time_calls(name)
        gc.callbacks.append(self._time_collection)
        signal.signal(signal.SIGALRM, self._sample)
        self._tick()

    def _read(self) -> _Clocks:
        return _Clocks(
            time.monotonic(),
            time.thread_time(),
            int(_fields(self._schedstat)[1]) / 1e9,
            time.process_time(),
            int(_fields(self._stat)[8]) / os.sysconf("SC_CLK_TCK"),
            self._collecting_s,
            self._in_files_s,
        )

    def _time_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._collection_began_s = time.thread_time()
        else:
            self._collecting_s += time.thread_time() - self._collection_began_s
            self._places.append(f"gc {info['generation']}: {info['collected']} collected")

    def _time_calls(self, name: str) -> None:
        function = getattr(os, name)

        def timed(*arguments: Any, **keywords: Any) -> Any:
            thread, began = threading.current_thread(), time.monotonic()
            call = [thread.name.rpartition("-")[2], name, began, float("inf")]
            if call[0] == "sync":
                self._sync_thread = thread.native_id or 0
            elif thread is not threading.main_thread():
                self._calls.append(call)
            try:
                return function(*arguments, **keywords)
            finally:
                call[3] = ended = time.monotonic()
                if thread is threading.main_thread():
                    self._in_files_s += ended - began

        setattr(os, name, timed)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        frames = sys._current_frames() | {threading.get_ident(): frame}
        places = map(_place, frames.values())
        self._places.extend(each for each in places if each not in ("", "ThreadWorker._run"))

    def _tick(self) -> None:
        now = self._read()
        spent = _Clocks(*(after - before for before, after in zip(self._last, now, strict=True)))
        if self._queue.under_way != self._sync:
            self._end_sync(now)
        if spent.wall > _STALL_S + _TICK_S:
            self._report_step(spent)
        elif self._sync is not None and self._sync_thread and now is not self._sync_began:
            wait = self._sync_wait()
            self._sync_waits[wait] = self._sync_waits.get(wait, 0) + spent.wall
        self._places.clear()
        self._last = now
        signal.setitimer(signal.ITIMER_REAL, 2 * _SAMPLE_S, _SAMPLE_S)
        asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _sync_wait(self) -> str:
        """The kernel function in which the sync thread sleeps, or "0" if it is runnable."""
        if (thread := self._sync_thread) not in self._wait_channels:
            self._wait_channels[thread] = os.open(f"/proc/self/task/{thread}/wchan", os.O_RDONLY)
        return b"".join(_fields(self._wait_channels[thread])).decode()

    def _report_step(self, spent: _Clocks) -> None:
        asleep = max(0, spent.wall - spent.running - spent.runnable - _TICK_S)
        stolen = min(asleep, spent.stolen)
        others = min(asleep - stolen, spent.process - spent.running)
        in_files = min(asleep - stolen - others, spent.in_files)
        parts = {
            "garbage collection": spent.collecting,
            "queueing on the loop": spent.running - spent.collecting,
            "waiting for a core": spent.runnable,
            "CPU steal": stolen,
            "file call on the loop": in_files,
            "GIL or lock": asleep - stolen - in_files - spent.collecting,
        }
        cause = max(parts, key=parts.__getitem__)
        self._write(cause, self._last.wall, spent.wall - _TICK_S, parts)

    def _end_sync(self, now: _Clocks) -> None:
        waits, began = self._sync_waits, self._sync_began
        if (took_s := sum(waits.values())) > _STALL_S:
            wait, beside = max(waits, key=waits.__getitem__), self._calls_since(began.wall)
            if wait == "0":
                cause = "waiting for a core"
            elif "futex" in wait:
                cause = "GIL or lock"
            elif any(each.endswith(("unlink", "close", "ftruncate")) for each in beside):
                cause = "fsync behind a deletion"
            else:
                cause = "fsync behind table writes" if beside else "fsync alone"
            self._write(cause, began.wall, took_s, waits | {"steal": now.stolen - began.stolen})
        self._sync, self._sync_began, self._sync_waits = self._queue.under_way, now, {}

    def _calls_since(self, since_s: float) -> dict[str, int]:
        """The milliseconds that background threads have spent in each file call."""
        found: Counter[str] = Counter()
        for thread, name, began, ended in list(self._calls):
            overlap_s = min(ended, time.monotonic()) - max(began, since_s)
            found[f"{thread} {name}"] += max(0, round(overlap_s * 1000))
        return {name: ms for name, ms in found.items() if ms > 2}

    def _write(self, cause: str, began_s: float, took_s: float, parts: dict[str, float]) -> None:
        stall = {
            "at": round(began_s, 3),
            "ms": round(took_s * 1000),
            "cause": cause,
            "parts": {name: round(s * 1000) for name, s in parts.items() if s > 0.001},
            "beside": self._calls_since(began_s),
            "places": dict(Counter(self._places).most_common(4)),
        }
        print(json.dumps(stall), file=self._log, flush=True)


def main(log_path: str, _serve: str, *options: str) -> int:
    """Run a broker, and trace it from its first log sync."""
    original = DurabilityQueue.advance

    def attach(queue: DurabilityQueue) -> None:
        DurabilityQueue.advance = original  # type: ignore[method-assign]  # attach only once
        Tracer(queue, log)
        original(queue)

    with Path(log_path).open("a", encoding="utf-8") as log:
        DurabilityQueue.advance = attach  # type: ignore[method-assign, assignment]  # has no hook
        return run_arguments(list(options))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
