"""Waits for an engine's flushes and merges, so that a workload does not pay for the one before."""

from __future__ import annotations

import threading
import time
from contextlib import suppress

import psutil

_SAMPLE_S = 0.005
_IDLE_SAMPLES = 10
_WAIT_S = 60
_BUSY_STATES = (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)


def _is_busy() -> bool:
    """Whether another thread, or a helper process, runs or waits for a CPU or the disk.

    CPU time would not show a flush that waits for its sync. Only Linux has a state for each thread.
    """
    process = psutil.Process()
    ids = {child.pid for child in process.children()}
    if psutil.LINUX:
        ids |= {thread.id for thread in process.threads()} - {threading.get_native_id()}
    for each in ids:
        with suppress(psutil.NoSuchProcess):
            if psutil.Process(each).status() in _BUSY_STATES:
                return True
    return False


def wait_until_idle() -> None:
    """Return once the other threads and the helper processes have slept for several samples.

    Raises:
        TimeoutError: They are still working after a minute.
    """
    deadline = time.monotonic() + _WAIT_S
    idle_samples = 0
    while idle_samples < _IDLE_SAMPLES:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the engine's background work did not end within {_WAIT_S} s")
        # A Python thread sleeps while this one holds the GIL, so its state may not show its work.
        cpu_s = time.process_time()
        time.sleep(_SAMPLE_S)
        has_worked = time.process_time() - cpu_s > _SAMPLE_S / 10
        idle_samples = 0 if has_worked or _is_busy() else idle_samples + 1
