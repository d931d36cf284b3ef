"""Background workers miss no wake-up and survive unexpected exceptions."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

from streambus_storage import ThreadScheduler

if TYPE_CHECKING:
    import pytest


def test_worker_whose_step_raises_retries(caplog: pytest.LogCaptureFixture) -> None:
    """An error after a flush killed the worker thread, and writes stalled permanently."""
    calls = 0
    done = threading.Event()

    def step() -> bool:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise RuntimeError("nobody expected this")
        done.set()
        return False

    worker = ThreadScheduler().worker("streambus-storage-test", step)
    worker.wake()
    try:
        assert done.wait(30)
    finally:
        worker.stop()
    [record] = caplog.records
    assert "streambus-storage-test" in record.getMessage()
    assert record.exc_info is not None


def test_no_wake_is_lost_while_the_worker_falls_asleep() -> None:
    ran = threading.Semaphore(0)

    def step() -> bool:
        ran.release()
        return False

    worker = ThreadScheduler().worker("test", step)
    try:
        for _ in range(5_000):
            worker.wake()
            assert ran.acquire(timeout=60)
    finally:
        worker.stop()
    assert not ran.acquire(blocking=False)


def test_the_earliest_wake_counts_and_stop_ends_any_sleep() -> None:
    ran_at: list[float] = []
    ran = threading.Event()

    def step() -> bool:
        ran_at.append(time.monotonic())
        ran.set()
        return False

    worker = ThreadScheduler().worker("test", step)
    try:
        worker.wake(3_600)
        asked_at = time.monotonic()
        worker.wake(0.05)
        worker.wake(3_600)
        assert ran.wait(60)
        worker.wake(3_600)
    finally:
        worker.stop()
    [at] = ran_at
    assert at >= asked_at + 0.05
