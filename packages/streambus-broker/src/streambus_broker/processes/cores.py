"""The number of processes for ``--processes auto``: one per core, within the cgroup's limits."""

from __future__ import annotations

from pathlib import Path

from streambus_broker.config.processes import PROCESSES_MAX
from streambus_broker.config.table import MIB
from streambus_client.runtime.resources import cpu_quota, memory_limit_bytes

_PROCESS_BYTES = 256 * MIB
"""The memory to allow for each process: about twice what a busy broker uses."""


def automatic_count(cores: int, root: Path = Path("/")) -> int:
    """Return how many processes fit on ``cores``, given the CPU quota and the memory limit.

    A fraction of a core gets no process, because an exhausted quota pauses all of them.
    """
    limits = cores, PROCESSES_MAX, cpu_quota(root), memory_limit_bytes(root) / _PROCESS_BYTES
    return max(1, int(min(limits)))
