"""The CPUs and the memory that this process may use. A container sees all those of its host."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


def core_count() -> int:
    """The number of cores on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def cpu_quota(root: Path) -> float:
    """The lowest CPU quota, in cores, of the cgroups in a file system; infinite without one."""
    lowest = math.inf
    for group in _cgroups(root):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period] if period:
                lowest = min(lowest, quota / period)
    return lowest


def memory_limit_bytes(root: Path) -> float:
    """The lowest memory limit of the cgroups in a file system; infinite without one."""
    names = "memory.max", "memory.high", "memory.limit_in_bytes"
    return min((e for group in _cgroups(root) for e in _numbers(group, *names)), default=math.inf)


def _cgroups(root: Path) -> Iterator[Path]:
    """This process's cgroups, of version 1 or 2, and their ancestors, whose limits also apply."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        parts = name.strip("/").split("/")
        for controller in {controllers, *controllers.split(",")}:
            mount = root / "sys/fs/cgroup" / controller
            # A container may mount only its own subtree, and still see the whole name.
            tails = (parts[start:] for start in range(len(parts)))
            path = next((each for each in tails if os.path.isdir(mount.joinpath(*each))), [])
            yield from (mount.joinpath(*path[:depth]) for depth in range(len(path) + 1))


def _numbers(group: Path, *names: str) -> list[int]:
    """The numbers in those of the files that exist, without ``max`` and -1, which mean no limit."""
    return [int(word) for name in names for word in _read(group / name).split() if word.isdigit()]


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
