"""The handler of the worker drill. It keeps its evidence in the current directory."""

import ctypes
import fcntl
import time
from pathlib import Path

from streambus_client import current_attempt

LEAKED = []


def leak(megabytes):
    for _ in range(megabytes // 10):
        LEAKED.append(b"x" * 10_000_000)
        time.sleep(0.02)


def leak_without_end():
    leak(1000)
    time.sleep(3600)


FATAL = {
    "segfault": lambda: ctypes.string_at(0),
    "hang": lambda: time.sleep(3600),
    "hang_with_gil": lambda: ctypes.PyDLL(None).sleep(3600),
    "leak_without_end": leak_without_end,
}
HARMLESS = {
    "plain": lambda: time.sleep(0.01),
    "slow": lambda: time.sleep(5),
    "gil": lambda: ctypes.PyDLL(None).sleep(12),
    "leak": lambda: leak(50),
}


def note(name, job):
    with Path(name).open("a") as journal:
        journal.write(f"{job}\n")


def handle(record):
    job, kind, attempts = record.value.decode().split()
    with Path("running").open("w") as running:
        try:
            fcntl.lockf(running, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(job))
        except OSError:
            note("overlaps", job)
        if Path("outage").exists():
            note("refused", job)
            raise ConnectionRefusedError("the dependency is down")
        if attempts == "always" or current_attempt() == 1:
            (FATAL | HARMLESS)[kind]()
        note("finished", job)
