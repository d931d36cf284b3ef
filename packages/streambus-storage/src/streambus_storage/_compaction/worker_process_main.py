"""Entry point of the helper process for flush and compaction; see `_engine.worker_process`.

The helper talks to its tree over standard input and output. It exits when the input ends, because
the tree was closed or killed. It asks for the number of each new table, so that only the tree
allocates file names.
"""

from __future__ import annotations

import gc
import os
import pickle
import signal
import struct
import time
from typing import TYPE_CHECKING, Any

from streambus_storage._env.filenames import table_path
from streambus_storage._env.pacer import YIELD_SECONDS, Pacer
from streambus_storage._env.scheduler import ThreadScheduler
from streambus_storage._env.writeback import WritebackFileSystem
from streambus_storage._sstable.builder import TableBuilder

if TYPE_CHECKING:
    from streambus_storage._compaction.jobs import Job
    from streambus_storage._manifest.version import TableMeta

_HEADER = struct.Struct("<4sI")
_MAGIC = b"SBW1"

NICENESS = 5
"""The helper process's nice value. Under contention it gets a third of its parent's CPU share."""

SLICE_SECONDS = 0.000_5
"""How often the helper yields the CPU to other processes.

The kernel preempts only on a scheduler tick, every 4 ms at 250 Hz. Without yielding, an event loop
that shares the helper's core would wait that long.
"""


class YieldingScheduler(ThreadScheduler):
    """A scheduler whose short pauses yield the CPU, and return immediately if it is not contended.

    The clock measures CPU time, so time spent descheduled does not count towards the next yield.
    """

    def now(self) -> float:
        """See `Scheduler.now`."""
        return time.thread_time()

    def pause(self, seconds: float) -> None:
        """See `Scheduler.pause`."""
        if seconds > YIELD_SECONDS:
            super().pause(seconds)  # for the limit on bytes per second
        else:
            os.sched_yield()


def send(fd: int, data: bytes) -> None:
    """Write one message, which is pickled already.

    Raises:
        OSError: The peer closed the pipe.
    """
    rest = memoryview(_HEADER.pack(_MAGIC, len(data)) + data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def receive(fd: int) -> bytes:
    """Read one message from a pipe and return its bytes without unpickling them.

    Raises:
        EOFError: The peer closed the pipe, or the bytes are not a message, such as a stray print.
    """
    magic, length = _HEADER.unpack(_read_exactly(fd, _HEADER.size))
    if magic != _MAGIC:
        raise EOFError(f"invalid message magic {magic!r}")
    return _read_exactly(fd, length)


def _read_exactly(fd: int, size: int) -> bytes:
    parts = bytearray()
    while len(parts) < size:
        part = os.read(fd, size - len(parts))
        if not part:
            raise EOFError
        parts += part
    return bytes(parts)


def run_job(job: Job, requests: int, responses: int) -> list[TableMeta]:
    """Run one job and return its tables. The files are synced, but the directory is not.

    Raises:
        EOFError: The tree closed the pipe.
        OSError, StorageError: The job failed; the tree removes the partial files.
    """
    rate = job.options.compaction_bytes_per_second if hasattr(job, "plan") else None
    pacer = Pacer(YieldingScheduler(), SLICE_SECONDS, rate, lambda: False, lambda: False)

    def new_path() -> tuple[int, str]:
        send(responses, pickle.dumps(("number", None)))
        number: int = pickle.loads(receive(requests))  # noqa: S301 - from our own parent
        return number, table_path(job.directory, number)

    builder = TableBuilder(
        WritebackFileSystem(), job.options, new_path, job.applied_sequence, pacer.tick
    )
    job.write(builder, pacer.tick)
    return builder.finish()


def take_over() -> tuple[int, int]:  # pragma: no cover - in a process of its own
    """Move the request and response pipes off stdin and stdout, and return their descriptors.

    Stdin and stdout are redirected to /dev/null, because user modules imported by a job may print.
    """
    requests, responses = os.dup(0), os.dup(1)
    devnull = os.open(os.devnull, os.O_RDWR)
    os.dup2(devnull, 0)
    os.dup2(devnull, 1)
    os.close(devnull)
    return requests, responses


def main(requests: int, responses: int) -> None:
    """Run jobs sequentially until the request pipe is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.nice(NICENESS)
    gc.disable()  # a job creates no reference cycles
    while True:
        try:
            request = receive(requests)
        except EOFError:
            return
        try:
            job: Job = pickle.loads(request)  # noqa: S301 - from our own parent
        except Exception as exc:  # noqa: BLE001 - every error is reported to the tree
            response: tuple[str, Any] = ("unable", repr(exc))
        else:
            try:
                response = ("done", run_job(job, requests, responses))
            except EOFError:
                return
            except OSError as exc:
                response = ("refused", (exc.errno, exc.strerror, exc.filename))
            except Exception as exc:  # noqa: BLE001 - every error is reported to the tree
                response = ("failed", repr(exc))
        try:
            send(responses, pickle.dumps(response))
        except OSError:
            return
        gc.collect()
