"""The number of processes for ``--processes auto``: one per core, within the cgroup's limits."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.config.processes import PROCESSES_MAX
from streambus_broker.config.table import MIB

if TYPE_CHECKING:
    from collections.abc import Iterator

_PROCESS_BYTES = 256 * MIB
"""The memory to allow for each process: about twice what a busy broker uses."""


def automatic_count(cores: int, root: Path = Path("/")) -> int:
    """Return how many processes fit on ``cores``, given the CPU quota and the memory limit.

    A fraction of a core gets no process, because an exhausted quota pauses all of them.
    """
    limits = [cores, PROCESSES_MAX]
    for group in _cgroups(root):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period] if period:
                limits.append(quota // period)
        memory = _numbers(group, "memory.max", "memory.high", "memory.limit_in_bytes")
        limits += (each // _PROCESS_BYTES for each in memory)
    return max(1, min(limits))


def _cgroups(root: Path) -> Iterator[Path]:
    """This process's cgroups, of version 1 or 2, and their ancestors, whose limits also apply."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        parts = name.strip("/").split("/")
        for controller in {controllers, *controllers.split(",")}:
            mount = root / "sys/fs/cgroup" / controller
            # A container may mount only its own subtree, and still see the whole name.
            tails = (Path(*parts[start:]) for start in range(len(parts)))
            path = next((each for each in tails if os.path.isdir(mount / each)), Path())
            yield from (mount / each for each in (path, *path.parents))


def _numbers(group: Path, *names: str) -> list[int]:
    """The numbers in those of the files that exist, without ``max`` and -1, which mean no limit."""
    return [int(word) for name in names for word in _read(group / name).split() if word.isdigit()]


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
