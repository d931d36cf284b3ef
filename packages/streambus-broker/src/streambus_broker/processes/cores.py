"""The number of processes for ``--processes auto``: one per core, within the cgroup's limits."""

from __future__ import annotations

from pathlib import Path

from streambus_broker.config.broker import BrokerConfig, DefaultString
from streambus_broker.config.processes import AUTO, PROCESSES_MAX
from streambus_broker.config.table import MIB
from streambus_client.runtime.resources import core_count, cpu_quota, memory_limit_bytes

_PROCESS_BYTES = 256 * MIB
"""The memory to allow for each process: about twice what a busy broker uses."""


def requested_count(config: BrokerConfig) -> int | None:
    """The number of processes that the settings ask for; None keeps the data directory's."""
    if isinstance(config.processes, DefaultString):
        return None
    return automatic_count(core_count()) if config.processes == AUTO else int(config.processes)


def automatic_count(cores: int, root: Path = Path("/")) -> int:
    """Return how many processes fit on ``cores``, given the CPU quota and the memory limit.

    A fraction of a core gets no process, because an exhausted quota pauses all of them.
    """
    limits = cores, PROCESSES_MAX, cpu_quota(root), memory_limit_bytes(root) / _PROCESS_BYTES
    return max(1, int(min(limits)))
