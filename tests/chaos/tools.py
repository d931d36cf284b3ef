"""Programs that make faults from outside a broker: strace for errors, libfaketime for clocks."""

from __future__ import annotations

import glob
import os
import shutil
import subprocess
import time
from pathlib import Path

SYSTEM_CALLS = ("fdatasync", "fdatasync", "pwrite64", "pwrite64", "fsync", "pwritev", "rename")
"""System calls that only a broker's storage makes; frequent calls are listed repeatedly."""

_LIBRARIES = (
    "/usr/lib/*/faketime/libfaketimeMT.so.1",
    "/usr/lib*/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
)
_INSIDE = Path(__file__).parent / "inside"
RIGHT = "+0"
SLOW_DISK_FILE = "slow-disk"
DIES_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") else ()
"""A command prefix: however the run ends, no broker is left."""


def broker_prefix(folder: Path) -> tuple[str, ...]:
    """A broker's command prefix; its syncs are slow while ``folder`` holds `SLOW_DISK_FILE`."""
    path = os.pathsep.join(filter(None, (str(_INSIDE), os.environ.get("PYTHONPATH"))))
    slow = f"CHAOS_SLOW_DISK={folder / SLOW_DISK_FILE}"
    return *DIES_WITH_PARENT, "env", f"PYTHONPATH={path}", slow


def strace_unavailable_reason() -> str:
    """Say why system calls cannot be made to fail; empty where they can."""
    if shutil.which("strace") is None:
        return "it needs strace"
    tried = subprocess.run(
        ["strace", "-o", "/dev/null", "-e", "inject=fsync:error=EIO", "true"],
        capture_output=True,
        check=False,
    )
    return "strace may not trace here" if tried.returncode else ""


class FailingCalls:
    """A system call of a process that fails with EIO while the context is open.

    Args:
        pid: The process, with all its threads and children.
        call: One of `SYSTEM_CALLS`.
        first: The number of the first failing call, counted per thread.
        output: The path of strace's log.
    """

    def __init__(self, pid: int, call: str, first: int, output: Path) -> None:
        command = ["strace", "-f", "-p", str(pid), "-o", str(output)]
        self._command = [
            *command, "-e", f"trace={call}", "-e", f"inject={call}:error=EIO:when={first}+"
        ]  # fmt: skip
        self._output = output
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> None:
        self._output.write_bytes(b"")
        self._process = subprocess.Popen(
            self._command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )
        assert self._process.stderr is not None
        self._process.stderr.readline()  # it is attached

    def __exit__(self, *_: object) -> None:
        assert self._process is not None
        self._process.terminate()  # strace detaches and the process continues
        self._process.communicate()

    def failed(self) -> int:
        """How many calls were made to fail."""
        return self._output.read_bytes().count(b"(INJECTED)")


def faketime_library() -> str:
    """The path of libfaketime's library; empty where it is not installed."""
    found = [path for pattern in _LIBRARIES for path in glob.glob(pattern)]
    return found[0] if found else ""


class WallClock:
    """The wall clock of one process; the monotonic one is left alone.

    Args:
        path: A file of this process's own, through which the clock is set.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.set(RIGHT)

    def prefix(self) -> tuple[str, ...]:
        """The prefix for the process's command line."""
        return (
            "env",
            f"LD_PRELOAD={faketime_library()}", f"FAKETIME_TIMESTAMP_FILE={self._path}",
            "FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_CACHE_DURATION=1",
            # With this "fix" timed waits end at once, and threads spin for the interpreter's lock.
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
        )  # fmt: skip

    def set(self, offset: str) -> None:
        """Set it to the right time and so much: ``+1h``, ``-1y``."""
        scratch = self._path.with_suffix(".new")
        scratch.write_text(f"{offset}\n")
        scratch.replace(self._path)  # never half written

    @staticmethod
    def wait_noticed() -> None:
        """Wait until the library has looked at its file again."""
        time.sleep(1.2)
