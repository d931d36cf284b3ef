"""One system's turn: ``python -m bench.peers.turn SYSTEM FSYNC SECONDS PART ...``.

The process starts the server, measures each part on a new topic, and prints a line of JSON for
each figure. It also runs in an earlier release's environment, so it uses only the public API.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import re
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import psutil

from bench.cores import separate_cores
from bench.peers.systems import KEYS, SYSTEMS, VALUE, System

Figures = AsyncIterator[tuple[str, str, float | list[float]]]
"""Each figure's title, unit and value. A list holds the waits of single calls, in seconds."""
RATE = "records/s"
_WARM_UP_S = 0.2
_DELIVERY_PAUSE_S = 0.005
_SETTLE_S = 1.5
"""A client is idle only after it has committed its last records, which takes up to a second."""
_GATHERED, _READ_RECORDS = 20_000, 500
_WARM_UP_SENDS = 20
_STREAM_RATE = 2_000
_numbers = itertools.count()


def _server_processes() -> list[psutil.Process]:
    return psutil.Process().children(recursive=True)


def _server_cpu_s() -> float:
    """Read Linux's CPU clocks of the server's processes; psutil's times have steps of 10 ms."""
    return sum(time.clock_gettime(~child.pid << 3 | 2) for child in _server_processes())


def _peak_memory_mb() -> float:
    [kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kib) * 1024 / 1e6


async def send_from_tasks(system: System, count: int, seconds: float) -> tuple[float, list[float]]:
    """Return the rate, and the wait of each send."""
    waits, start_s = [], perf_counter()

    async def keep_sending() -> None:
        ended_s = start_s  # so that even a task that starts late sends once
        while ended_s < start_s + seconds:
            began_s = perf_counter()
            await system.send(next(_numbers))
            waits.append((ended_s := perf_counter()) - began_s)

    await asyncio.gather(*(keep_sending() for _ in range(count)))
    return len(waits) / (perf_counter() - start_s), waits


async def _connected_sender(system: System) -> Callable[[int], object]:
    """Call this before pinning: a connection that is opened on one core never busy-polls."""
    send = system.blocking_sender()
    await asyncio.to_thread(send, next(_numbers))
    return send


async def _send_from_threads(
    send: Callable[[int], object], count: int, seconds: float
) -> tuple[float, list[float]]:
    """Warm up; then return the rate, and the wait of each send."""
    loop = asyncio.get_running_loop()
    waits = []

    def keep_sending(end_s: float) -> None:
        while (began_s := perf_counter()) < end_s:
            send(next(_numbers))
            waits.append(perf_counter() - began_s)

    with ThreadPoolExecutor(count) as pool:
        for length_s in (_WARM_UP_S, seconds):
            waits.clear()
            start_s = perf_counter()
            work = partial(keep_sending, start_s + length_s)
            await asyncio.gather(*(loop.run_in_executor(pool, work) for _ in range(count)))
        return len(waits) / (perf_counter() - start_s), waits


async def _read(system: System, count: int) -> float:
    """Read so many records; return the time at which the last one arrived."""
    while count:
        if not (found := await system.read(min(count, _READ_RECORDS))):
            raise RuntimeError(f"{count} acknowledged records were not delivered")
        count -= found
    return perf_counter()


async def _delivery_waits(
    system: System, arrival_s: Callable[[], Awaitable[float]], seconds: float
) -> list[float]:
    """Send one record at a time, each after a pause in which the reader begins to wait."""

    async def send_after_pause() -> float:
        await asyncio.sleep(_DELIVERY_PAUSE_S)
        began_s = perf_counter()
        await system.send(next(_numbers))
        return began_s

    waits = []
    for _ in range(_WARM_UP_SENDS + 1 + int(seconds / _DELIVERY_PAUSE_S)):
        sent_s = asyncio.create_task(send_after_pause())
        waits.append(await arrival_s() - await sent_s)
    return waits[_WARM_UP_SENDS:]


async def _idle(system: System, seconds: float) -> Figures:
    async def wait_for_record() -> None:
        while not await system.read(1):
            pass

    await system.join()
    await asyncio.gather(*map(system.send, range(64)))
    await _read(system, 64)
    waiting = asyncio.create_task(wait_for_record())
    await asyncio.sleep(_SETTLE_S)
    idle_s = 6 * seconds  # includes heartbeats and metadata requests, which are seconds apart
    server_s, client_s = _server_cpu_s(), time.process_time()
    await asyncio.sleep(idle_s)
    client_s, server_s = time.process_time() - client_s, _server_cpu_s() - server_s
    await system.send(0)
    await waiting
    yield "client memory", "MB", _peak_memory_mb()
    yield "idle client CPU", "ms/s", client_s / idle_s * 1e3
    yield "idle server CPU", "ms/s", server_s / idle_s * 1e3


async def _send(system: System, seconds: float) -> Figures:
    await send_from_tasks(system, 1, _WARM_UP_S)
    yield "one async send", "ms", (await send_from_tasks(system, 1, seconds / 2))[1]


async def _blocking(system: System, seconds: float) -> Figures:
    send = await _connected_sender(system)
    with separate_cores(_server_processes):
        _, waits = await _send_from_threads(send, 1, seconds / 2)
    yield "one blocking send", "ms", waits


async def _paced(system: System, seconds: float) -> Figures:
    """Both sides sleep between two sends, as in a service with little traffic."""
    send = await _connected_sender(system)

    def send_blocking() -> float:
        time.sleep(_DELIVERY_PAUSE_S)
        began_s = perf_counter()
        send(next(_numbers))
        return perf_counter() - began_s

    async def send_async() -> float:
        await asyncio.sleep(_DELIVERY_PAUSE_S)
        began_s = perf_counter()
        await system.send(next(_numbers))
        return perf_counter() - began_s

    turns = range(_WARM_UP_SENDS + 1 + int(seconds / 2 / _DELIVERY_PAUSE_S))
    with separate_cores(_server_processes):
        async_waits = [await send_async() for _ in turns]
        blocking_waits = await asyncio.to_thread(lambda: [send_blocking() for _ in turns])
    yield "paced async send", "ms", async_waits[_WARM_UP_SENDS:]
    yield "paced blocking send", "ms", blocking_waits[_WARM_UP_SENDS:]


async def _delivery_cpu(system: System, seconds: float) -> Figures:
    """Measure the server's CPU time for each record of a steady stream, sent and delivered.

    The member reads on its own, so it already waits when the next record is sent.
    """
    await system.join()

    async def send(count: int) -> None:
        due_s = perf_counter()
        for _ in range(count):
            due_s += 1 / _STREAM_RATE
            if (pause_s := due_s - perf_counter()) > 0:
                await asyncio.to_thread(time.sleep, pause_s)  # a loop's timers are too coarse
            await system.send(next(_numbers))

    async def read(count: int) -> None:
        for _ in range(count):
            await _read(system, 1)

    count = int(_WARM_UP_S * _STREAM_RATE)
    await asyncio.gather(read(count), send(count))
    count = int(2 * seconds * _STREAM_RATE)
    cpu_s = _server_cpu_s()
    began_s = perf_counter()
    await asyncio.gather(read(count), send(count))
    rate = count / (perf_counter() - began_s)
    yield "server CPU per delivered record", "µs", (_server_cpu_s() - cpu_s) / count * 1e6
    yield "stream of single records", RATE, rate


async def _delivery(system: System, seconds: float) -> Figures:
    await system.join()
    waits = await _delivery_waits(system, partial(_read, system, 1), 1.5 * seconds)
    yield "send to a group member", "ms", waits


async def _queue(system: Any, seconds: float) -> Figures:
    arrivals_s: asyncio.Queue[float] = asyncio.Queue()
    await system.run_queue(partial(_note_arrival, arrivals_s))
    yield "send to a queue's handler", "ms", await _delivery_waits(system, arrivals_s.get, seconds)


async def _note_arrival(arrivals_s: asyncio.Queue[float], _record: object) -> None:
    arrivals_s.put_nowait(perf_counter())


async def _tasks(system: System, seconds: float) -> Figures:
    async with system.backlog():
        _, first = await send_from_tasks(system, 64, _WARM_UP_S)
        cpu_s = _server_cpu_s()
        rate, waits = await send_from_tasks(system, 64, 1.5 * seconds)
        cpu_s = _server_cpu_s() - cpu_s
        yield "64 tasks", RATE, rate
        yield "64 tasks, wait", "ms", waits
        yield "64 tasks, server CPU", "µs/record", cpu_s / len(waits) * 1e6
    count, began_s = len(first) + len(waits), perf_counter()
    yield "backlog", RATE, count / (await _read(system, count) - began_s)


async def _few_threads(system: System, seconds: float) -> Figures:
    for count in 2, 4, 8:
        rate, _ = await _send_from_threads(system.blocking_sender(), count, seconds / 2)
        yield f"{count} threads", RATE, rate


async def _threads(system: System, seconds: float) -> Figures:
    rate, waits = await _send_from_threads(system.blocking_sender(), 16, seconds)
    yield "16 threads", RATE, rate
    yield "16 threads, wait", "ms", waits


async def _many_tasks(system: System, seconds: float) -> Figures:
    await send_from_tasks(system, 64, _WARM_UP_S)
    rate, waits = await send_from_tasks(system, 1_000, seconds)
    yield "1,000 tasks", RATE, rate
    yield "1,000 tasks, wait", "ms", waits


async def _gather(system: Any, _seconds: float, *, key_count: int, is_warm: bool) -> Figures:
    """The keys matter: 0.9.0 batches a send only behind an unfinished send of the same key."""
    what = f"gather of 20,000 with {key_count:,} keys on a {'warm' if is_warm else 'new'} producer"
    if is_warm:
        await send_from_tasks(system, 64, _WARM_UP_S)
    keys = [b"%d" % (number % key_count) for number in range(_GATHERED)]
    began_s = perf_counter()
    sends = (system.producer.send(system.topic, VALUE, key=key) for key in keys)
    results = await asyncio.gather(*sends, return_exceptions=True)
    took_s = perf_counter() - began_s
    failed = sum(isinstance(each, BaseException) for each in results)
    yield what, RATE, (_GATHERED - failed) / took_s
    yield f"{what}, failed", "sends", failed
    yield f"{what}, client memory", "MB", _peak_memory_mb()


async def _submit(system: Any, seconds: float) -> Figures:
    producer, keys = system.blocking_producer(), [b"%d" % number for number in range(KEYS)]
    producer.send(system.topic, VALUE)
    count, began_s = 0, perf_counter()
    while perf_counter() < began_s + seconds / 2:
        for key in keys:
            producer.submit(system.topic, VALUE, key=key)
        count += KEYS
    producer.flush()
    yield "submit", RATE, count / (perf_counter() - began_s)


MEASUREMENTS = {
    "idle": _idle,
    "send": _send,
    "blocking": _blocking,
    "paced": _paced,
    "delivery": _delivery,
    "delivery-cpu": _delivery_cpu,
    "queue": _queue,
    "few-threads": _few_threads,
    "threads": _threads,
    "tasks": _tasks,
    "many-tasks": _many_tasks,
    "gather": partial(_gather, key_count=KEYS, is_warm=True),
    "first-gather": partial(_gather, key_count=_GATHERED, is_warm=False),
    "submit": _submit,
}
"""Light parts come first, because heavy ones leave work in the server and raise the peak memory."""
_PINNED = ("idle", "send", "delivery", "delivery-cpu")
"""Waking another core takes as long as a send, so the kernel's placement would decide these.

The parts ``blocking`` and ``paced`` pin the processes themselves, after `_connected_sender`.
"""
OURS_ONLY = ("queue", "few-threads", "many-tasks", "gather", "first-gather", "submit")


async def _measure(system: System, part: str, seconds: float) -> None:
    async with asyncio.timeout(300 + 10 * seconds), system:
        await system.create()
        gc.collect()
        async for figure in MEASUREMENTS[part](system, seconds):
            print(json.dumps([part, *figure]))


def main(name: str, fsync: str, seconds: str, *parts: str) -> None:
    kind, syncs = SYSTEMS[name], fsync == "True"
    with kind.server(fsync=syncs) as address:
        for part in parts:
            with separate_cores(_server_processes) if part in _PINNED else nullcontext():
                asyncio.run(_measure(kind(address, part, fsync=syncs), part, float(seconds)))


if __name__ == "__main__":
    main(*sys.argv[1:])
