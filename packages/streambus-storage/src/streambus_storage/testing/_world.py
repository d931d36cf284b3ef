"""A simulated disk, scheduler, clock and RNG, derived from one seed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_storage import Options
from streambus_storage.testing._clock import SimulatedClock
from streambus_storage.testing._disk import CutMode, SimulatedFileSystem
from streambus_storage.testing._random import random_source
from streambus_storage.testing._scheduler import SimulatedScheduler

if TYPE_CHECKING:
    import random


class SimulatedWorld:
    """One machine: a disk, a scheduler, a clock and a source of randomness.

    Args:
        seed: everything random in this world derives from it.
        disk: a disk to start from; by default an empty one.
        eagerness: see `SimulatedScheduler`.
    """

    def __init__(
        self, seed: int = 0, *, disk: SimulatedFileSystem | None = None, eagerness: float = 1.0
    ) -> None:
        self.seed = seed
        self.disk = disk if disk is not None else SimulatedFileSystem()
        self.clock = SimulatedClock()
        self.scheduler = SimulatedScheduler(seed, clock=self.clock, eagerness=eagerness)
        self.random: random.Random = random_source(seed, "world")
        self._salts = random_source(seed, "storage")

    def options(self, **others: Any) -> Options:
        """Return `Options` that use this simulation; ``others`` are additional options."""
        return Options(
            file_system=self.disk, scheduler=self.scheduler, randomness=self._salts, **others
        )

    def power_cut(self, mode: CutMode = "random", *, seed: int | None = None) -> SimulatedWorld:
        """Return the machine as it would be after a power cut, with no locks and a new clock.

        This world is not changed, so a single run can test a power cut at every disk call.

        Args:
            mode: the fate of unsynced data; see `SimulatedFileSystem.power_cut`.
            seed: seeds the choice of surviving blocks and directory entries; by default this
                world's random source is used.
        """
        seed = self.random.getrandbits(32) if seed is None else seed
        disk = self.disk.power_cut(random_source(seed, "cut"), mode)
        return SimulatedWorld(seed, disk=disk, eagerness=self.scheduler.eagerness)

    def process_kill(self) -> SimulatedWorld:
        """Return the machine after a process crash; see the disk's `process_kill`."""
        return SimulatedWorld(
            self.random.getrandbits(32),
            disk=self.disk.process_kill(),
            eagerness=self.scheduler.eagerness,
        )
